# Three nodes, Prometheus with the alert rules, and Grafana with the dashboard. See ../install.md.
# Nothing here has a password, so the ports are published on 127.0.0.1 only.
name: tidelog

x-node: &node
  image: tidelog
  pull_policy: never
  restart: unless-stopped
  stop_grace_period: 5m
  mem_limit: 1g # a node fits its memory budgets to this

# Other containers use the listener PLAINTEXT, and programs on the host the listener HOST.
x-settings: &settings
  TIDELOG_CLUSTER_SEEDS: tidelog-1:9093,tidelog-2:9093,tidelog-3:9093
  TIDELOG_LISTENERS: PLAINTEXT://:9092,HOST://:19092
  TIDELOG_LISTENER_SECURITY_PROTOCOL_MAP: HOST:PLAINTEXT
  TIDELOG_CONSOLE_RECORDS_ANONYMOUS: "true" # any Kafka client can read them too

services:
  tidelog-1:
    <<: *node
    build: ../../.. # the image of all three
    hostname: tidelog-1
    environment:
      <<: *settings
      TIDELOG_NODE_ID: "1"
      TIDELOG_ADVERTISED_LISTENERS: PLAINTEXT://tidelog-1:9092,HOST://127.0.0.1:9092
    ports: ["127.0.0.1:9092:19092", "127.0.0.1:9644:9644"]
    volumes: ["data-1:/var/lib/tidelog"]

  tidelog-2:
    <<: *node
    hostname: tidelog-2
    environment:
      <<: *settings
      TIDELOG_NODE_ID: "2"
      TIDELOG_ADVERTISED_LISTENERS: PLAINTEXT://tidelog-2:9092,HOST://127.0.0.1:9093
    ports: ["127.0.0.1:9093:19092", "127.0.0.1:9645:9644"]
    volumes: ["data-2:/var/lib/tidelog"]

  tidelog-3:
    <<: *node
    hostname: tidelog-3
    environment:
      <<: *settings
      TIDELOG_NODE_ID: "3"
      TIDELOG_ADVERTISED_LISTENERS: PLAINTEXT://tidelog-3:9092,HOST://127.0.0.1:9094
    ports: ["127.0.0.1:9094:19092", "127.0.0.1:9646:9644"]
    volumes: ["data-3:/var/lib/tidelog"]

  prometheus:
    image: prom/prometheus:v3.5.0
    restart: unless-stopped
    ports: ["127.0.0.1:9090:9090"]
    volumes: ["prometheus:/prometheus"]
    configs:
      - {source: prometheus, target: /etc/prometheus/prometheus.yml}
      - {source: alerts, target: /etc/prometheus/alerts.yml}

  grafana:
    image: grafana/grafana:12.1.0
    restart: unless-stopped
    ports: ["127.0.0.1:3000:3000"]
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/dashboards/tidelog.json
    configs:
      - {source: grafana-datasources, target: /etc/grafana/provisioning/datasources/tidelog.yml}
      - {source: grafana-dashboards, target: /etc/grafana/provisioning/dashboards/tidelog.yml}
      - {source: dashboard, target: /etc/grafana/dashboards/tidelog.json}

volumes:
  data-1:
  data-2:
  data-3:
  prometheus:

configs:
  alerts:
    file: ../alerts.yml
  dashboard:
    file: ../dashboard.json
  prometheus:
    content: |
      global: {scrape_interval: 15s, evaluation_interval: 15s}
      rule_files: [alerts.yml]
      scrape_configs:
        - job_name: tidelog
          static_configs:
            - targets: ["tidelog-1:9644", "tidelog-2:9644", "tidelog-3:9644"]
  grafana-datasources:
    content: |
      apiVersion: 1
      datasources:
        - {name: Prometheus, type: prometheus, access: proxy, url: "http://prometheus:9090", isDefault: true}
  grafana-dashboards:
    content: |
      apiVersion: 1
      providers:
        - {name: tidelog, type: file, options: {path: /etc/grafana/dashboards}}
