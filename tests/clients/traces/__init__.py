"""Applications with OpenTelemetry instrumentation."""
