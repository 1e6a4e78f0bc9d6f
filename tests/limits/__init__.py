"""The documented limits, at their defaults unless a test says otherwise. Needs 16 GiB and 20,000 open files."""
