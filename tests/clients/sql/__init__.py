"""SQL drivers and migration tools."""
