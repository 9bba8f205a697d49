# Alerts on the metrics of `syncpoint serve`, or of a service that exports coordinator.metrics.
# In prometheus.yml: rule_files: [syncpoint.rules.yaml]. The meaning of each, and the steps to take:
# docs/operations.md, "Alerts".
groups:
  - name: syncpoint
    rules:
      - alert: SyncpointInDoubt
        expr: max by (job, participant) (syncpoint_in_doubt_oldest_seconds) > 60
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.participant }}: a transaction has been in doubt for {{ $value | humanizeDuration }}"
          description: It may hold locks there. `syncpoint list` names it.

      - alert: SyncpointHeuristic
        expr: max by (job, participant, why) (syncpoint_needs_person{why=~"heuristic.*"}) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.participant }}: {{ $value }} branches ended against their decision ({{ $labels.why }})"
          description: Databases may disagree. `syncpoint list --state needs-person` names them.

      - alert: SyncpointQuarantined
        expr: max by (job, participant) (syncpoint_needs_person{why="quarantined"}) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.participant }}: {{ $value }} branches are quarantined"
          description: They hold their locks until an operator resolves them. `syncpoint list --state needs-person` names them.

      - alert: SyncpointUnreadable
        expr: max(syncpoint_unreadable_records) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} records of the decision log cannot be read"
          description: Their transactions wait; all others continue. `syncpoint list --state needs-person` names them.

      - alert: SyncpointParticipantDown
        expr: max by (job, participant) (syncpoint_participant_up) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.participant }} cannot be reached by any coordinator"
          description: Decided transactions complete there once it is back. `syncpoint check` reports the cause.

      - alert: SyncpointSlots
        expr: max by (job, participant) (syncpoint_prepared_slots_used / syncpoint_prepared_slots) > 0.8
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.participant }}: {{ $value | humanizePercentage }} of the slots for prepared branches are in use"
          description: With none left, transactions wait there until their deadline.

      - alert: SyncpointLogSlow
        expr: >-
          histogram_quantile(0.99, sum by (le, instance, work) (rate(syncpoint_log_seconds_bucket[5m]))) > 0.25
          or sum by (instance, work) (rate(syncpoint_log_failures_total[5m])) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the decision log is slow, or does not respond ({{ $labels.work }})"
          description: Every commit waits for it. `syncpoint check` inspects its disk or its cluster.

      - alert: SyncpointNoSweep
        expr: (sum(rate(syncpoint_sweep_seconds_count[5m])) or vector(0)) == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: No coordinator sweeps
          description: Transactions that crashes leave behind keep their locks. Start `syncpoint serve`, or check its log.
