"""Run a pretrained text model without most padding and without unused logits."""
