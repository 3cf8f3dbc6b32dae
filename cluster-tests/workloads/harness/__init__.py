"""Measures how much faster real programs get under `homing run` on four nodes."""
