"""Validation across sections: each check rejects a combination of settings that cannot work."""
