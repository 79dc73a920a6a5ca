//! TLS configurations from Kafka's `ssl.*` settings.
