"""SQL sources: the transactional outbox."""
