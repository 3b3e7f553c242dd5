# Scrapes the three machines of docs/operations/by-hand.md: a controller and a replica of group 1 on each.
# To scrape another cluster, add its targets with another value of the label `cluster`.
rule_files: [alerts.yml]
scrape_configs:
  - job_name: shardkv
    scrape_interval: 5s
    static_configs:
      - labels: {app: shardkv, cluster: production}
        targets:
          - 10.0.0.1:7600
          - 10.0.0.2:7600
          - 10.0.0.3:7600
          - 10.0.0.1:7601
          - 10.0.0.2:7601
          - 10.0.0.3:7601
