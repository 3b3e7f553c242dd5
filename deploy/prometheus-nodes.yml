# Scrapes a cluster of nodes. Each node lists all replicas of the cluster, at its --port + 1.
# One living node is enough, so update the list when you retire a machine.
#
# The text after each # names the cluster. To scrape another cluster, add its URLs with another name.
rule_files: [alerts.yml]
scrape_configs:
  - job_name: shardkv
    scrape_interval: 5s
    http_sd_configs:
      - url: http://10.0.0.1:7401/targets#production
      - url: http://10.0.0.2:7401/targets#production
      - url: http://10.0.0.3:7401/targets#production
    relabel_configs:
      - {source_labels: [__meta_url], regex: ".*#(.+)", target_label: cluster}
