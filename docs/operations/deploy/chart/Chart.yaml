apiVersion: v2
name: tidelog
description: A cluster of Tidelog, a Kafka-compatible streaming broker
version: 0.7.0
appVersion: 0.7.0
