"""Upgrades, migrations, monitoring and the console."""
