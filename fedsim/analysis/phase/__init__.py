"""Phase maps: which strategy best approximates the full-participation update in each setting of a 2-D grid."""
