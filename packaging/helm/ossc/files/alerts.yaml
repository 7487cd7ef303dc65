# Alerts on the metrics of ossc-agent (docs/reference/monitoring.md), for `rule_files:` of Prometheus. They assume that the scrape job
# of the agents is named "ossc".
groups:
  - name: ossc
    rules:
      - alert: OsscAgentDown
        expr: up{job="ossc"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: No answer from the ossc-agent of {{ $labels.instance }}
          description: Start the agent again. Complete files stay readable without it. Readers of incomplete files wait until the takeover deadline, and then get errors.
      - alert: OsscGateBroken
        expr: ossc_gate_broken == 1
        labels: {severity: critical}
        annotations:
          summary: The agent of {{ $labels.instance }} receives no events from the kernel
          description: Readers of incomplete files wait until the agent is restarted. Restart it, and look for the cause in its log.
      - alert: OsscReadersFailed
        expr: increase(ossc_readers_denied_total[5m]) > 0
        labels: {severity: critical}
        annotations:
          summary: Readers on {{ $labels.instance }} got errors instead of bytes
          description: The log of the agent names the file and the cause (events reader_denied, block_failed, file_failed).
      - alert: OsscReaderHeldLong
        expr: ossc_longest_hold_seconds > 120
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: A reader on {{ $labels.instance }} has waited for {{ $value | humanizeDuration }}
          description: "`ossc-agent status` shows the reader and its file. A program that maps a file waits for the whole file."
      - alert: OsscLoadStandsStill
        expr: ossc_files_complete < ossc_files and on (instance) sum by (instance) (rate(ossc_received_bytes_total[5m])) == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The load on {{ $labels.instance }} is not complete and nothing arrives
          description: Run `ossc-agent doctor` on the node, and look at ossc_requests_total by status and code.
      - alert: OsscNicDown
        expr: ossc_nic_up == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Requests through {{ $labels.nic }} of {{ $labels.instance }} fail
          description: The other NICs carry the load. `ossc-agent doctor` checks the route of each NIC.
      - alert: OsscRefused
        expr: sum by (instance, status, code) (increase(ossc_requests_total{status=~"4.."}[10m])) > 0
        labels: {severity: warning}
        annotations:
          summary: The object store refuses requests of {{ $labels.instance }} with {{ $labels.status }} {{ $labels.code }}
          description: "403: credentials or permission. 404, 412: the object was removed or replaced during the load."
      - alert: OsscThrottled
        expr: rate(ossc_throttled_total[5m]) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The object store limits the rate of {{ $labels.instance }}
          description: The bucket or the account has reached its limit on bandwidth or requests. Raise the limit, use --bandwidth-limit, or share blocks among nodes.
      - alert: OsscBlocksLost
        expr: increase(ossc_blocks_lost_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: Blocks could not be fetched on {{ $labels.instance }} after all tries
          description: Readers that waited for one of them got an error. The log names object, range and cause (event block_failed).
