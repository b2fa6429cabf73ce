# Scrapes a closed cluster over TLS, on the client ports of its nodes. See docs/operate/monitoring.md.
#
#   mainstem user create prometheus --role observer --key-out /etc/prometheus/mainstem.key
#
# rules.yml and the dashboard rely on the two job names and on the `cluster` label. List every node in both jobs.
# Relative paths start at the directory of this file.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - rules.yml

scrape_configs:
  - job_name: mainstem
    scheme: https
    authorization: &authorization
      credentials_file: mainstem.key
    tls_config: &tls
      ca_file: mainstem-ca.pem
    static_configs: &nodes
      - targets: ["n1:7411", "n2:7411", "n3:7411"]
        labels:
          cluster: shop

  - job_name: mainstem-streams
    metrics_path: /metrics/streams
    scheme: https
    authorization: *authorization
    tls_config: *tls
    static_configs: *nodes
