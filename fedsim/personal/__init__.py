"""Personalization methods: `personal: {method: fedper}`.

A module in this package that defines a `PersonalMethod` with a `method` field is discovered automatically.
"""
