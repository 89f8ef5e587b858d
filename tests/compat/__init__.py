"""Tests of the two compatibility promises in docs/compatibility.md."""
