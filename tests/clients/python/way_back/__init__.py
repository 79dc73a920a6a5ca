"""The scenarios that `tests/clients/way_back` runs against Tidelog and Apache Kafka."""
