"""Pretrained models of the transformers library: their files, loading, tokenization and export."""
