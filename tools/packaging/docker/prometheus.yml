global:
  scrape_interval: 5s
rule_files: [alerts.yml]
scrape_configs:
  - job_name: generation
    static_configs:
      - targets: ["node-1:9400", "node-2:9400", "node-3:9400"]
