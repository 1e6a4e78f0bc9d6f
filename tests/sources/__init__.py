"""SQL sources: the transactional outbox and change data capture."""
