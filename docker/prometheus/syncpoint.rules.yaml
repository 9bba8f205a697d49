# Alerts on the metrics of `syncpoint serve`, or of a service that exports coordinator.metrics.
# In prometheus.yml: rule_files: [syncpoint.rules.yaml]. Each `runbook` annotation names the
# section of the manual with the steps to take, and `runbook_url` links to it. The external label
# `syncpoint_manual` is the manual's base URL; the default is that of `make docs-serve`.
groups:
  - name: syncpoint
    rules:
      - alert: SyncpointInDoubt
        expr: >-
          max by (job, participant, branch_service) (syncpoint_in_doubt_decided_oldest_seconds) > 60
          or on (job, participant) max by (job, participant) (syncpoint_in_doubt_oldest_seconds) > 60
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.participant }}: a transaction has been in doubt for {{ $value | humanizeDuration }}"
          description: >-
            It may hold locks there. `syncpoint list` names it.
            {{- with $labels.branch_service }} Restart the service {{ . }} if it is down.{{ end }}
          runbook: docs/operations/troubleshooting.md#syncpointindoubt
          runbook_url: '{{ or $externalLabels.syncpoint_manual "http://127.0.0.1:8000" }}/operations/troubleshooting/#syncpointindoubt'

      - alert: SyncpointHeuristic
        expr: max by (job, participant, why) (syncpoint_needs_person{why=~"heuristic.*"}) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.participant }}: {{ $value }} branches ended against their decision ({{ $labels.why }})"
          description: Databases may disagree. `syncpoint list --state needs-person` names them.
          runbook: docs/operations/troubleshooting.md#syncpointheuristic
          runbook_url: '{{ or $externalLabels.syncpoint_manual "http://127.0.0.1:8000" }}/operations/troubleshooting/#syncpointheuristic'

      - alert: SyncpointQuarantined
        expr: max by (job, participant) (syncpoint_needs_person{why="quarantined"}) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.participant }}: {{ $value }} branches are quarantined"
          description: They hold their locks until an operator resolves them. `syncpoint list --state needs-person` names them.
          runbook: docs/operations/troubleshooting.md#syncpointquarantined
          runbook_url: '{{ or $externalLabels.syncpoint_manual "http://127.0.0.1:8000" }}/operations/troubleshooting/#syncpointquarantined'

      - alert: SyncpointRestored
        expr: max(syncpoint_needs_person{why="restored"}) > 0
        labels: {severity: critical}
        annotations:
          summary: The decision log was restored or failed over, and may lack decisions
          description: Requests and saga steps may run again. `syncpoint list` shows the period that may be missing.
          runbook: docs/operations/troubleshooting.md#syncpointrestored
          runbook_url: '{{ or $externalLabels.syncpoint_manual "http://127.0.0.1:8000" }}/operations/troubleshooting/#syncpointrestored'

      # Only a warning: a lossless failover raises it too, and detected losses raise SyncpointHeuristic.
      - alert: SyncpointPromoted
        expr: max by (job, participant) (syncpoint_needs_person{why="promoted"}) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.participant }}: a standby was promoted, or a backup was restored"
          description: Unless it was a synchronous standby, commits may be missing. `syncpoint list` shows the incident.
          runbook: docs/operations/troubleshooting.md#syncpointpromoted
          runbook_url: '{{ or $externalLabels.syncpoint_manual "http://127.0.0.1:8000" }}/operations/troubleshooting/#syncpointpromoted'

      - alert: SyncpointUnreadable
        expr: max(syncpoint_unreadable_records) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} records of the decision log cannot be read"
          description: Their transactions wait; all others continue. `syncpoint list --state needs-person` names them.
          runbook: docs/operations/troubleshooting.md#syncpointunreadable
          runbook_url: '{{ or $externalLabels.syncpoint_manual "http://127.0.0.1:8000" }}/operations/troubleshooting/#syncpointunreadable'

      - alert: SyncpointUnsupportedRelease
        expr: max(syncpoint_unsupported_members) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Processes run a release that is too old to share the decision log ({{ $value }} affected)
          description: No newer process can start until they stop. `syncpoint members` names them.
          runbook: docs/operations/troubleshooting.md#syncpointunsupportedrelease
          runbook_url: '{{ or $externalLabels.syncpoint_manual "http://127.0.0.1:8000" }}/operations/troubleshooting/#syncpointunsupportedrelease'

      - alert: SyncpointParticipantDown
        expr: max by (job, participant) (syncpoint_participant_up) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.participant }} cannot be reached by any coordinator"
          description: Decided transactions complete there once it is back. `syncpoint check` reports the cause.
          runbook: docs/operations/troubleshooting.md#syncpointparticipantdown
          runbook_url: '{{ or $externalLabels.syncpoint_manual "http://127.0.0.1:8000" }}/operations/troubleshooting/#syncpointparticipantdown'

      - alert: SyncpointSlots
        expr: max by (job, participant) (syncpoint_prepared_slots_used / syncpoint_prepared_slots) > 0.8
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.participant }}: {{ $value | humanizePercentage }} of the slots for prepared branches are in use"
          description: With none left, transactions wait there until their deadline.
          runbook: docs/operations/troubleshooting.md#syncpointslots
          runbook_url: '{{ or $externalLabels.syncpoint_manual "http://127.0.0.1:8000" }}/operations/troubleshooting/#syncpointslots'

      - alert: SyncpointLogSlow
        expr: >-
          histogram_quantile(0.99, sum by (le, instance, work) (rate(syncpoint_log_seconds_bucket[5m]))) > 0.25
          or sum by (instance, work) (rate(syncpoint_log_failures_total[5m])) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the decision log is slow, or does not respond ({{ $labels.work }})"
          description: Every commit waits for it. `syncpoint check` inspects its disk or its cluster.
          runbook: docs/operations/troubleshooting.md#syncpointlogslow
          runbook_url: '{{ or $externalLabels.syncpoint_manual "http://127.0.0.1:8000" }}/operations/troubleshooting/#syncpointlogslow'

      # The second term finds daemons in jobs with other names, for a day after their last scrape.
      - alert: SyncpointScrapeFailed
        expr: >-
          up{job=~".*syncpoint.*"} == 0
          or (up == 0 and on (job, instance) count_over_time(syncpoint_cluster_stalled[1d]))
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot be scraped"
          description: Alerts that need its metrics cannot fire. Prometheus's Targets page shows the error.
          runbook: docs/operations/troubleshooting.md#syncpointscrapefailed
          runbook_url: '{{ or $externalLabels.syncpoint_manual "http://127.0.0.1:8000" }}/operations/troubleshooting/#syncpointscrapefailed'

      - alert: SyncpointNoSweep
        expr: (sum(rate(syncpoint_sweep_seconds_count[5m])) or vector(0)) == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: No coordinator sweeps
          description: Transactions that crashes leave behind keep their locks. Start `syncpoint serve`, or check its log.
          runbook: docs/operations/troubleshooting.md#syncpointnosweep
          runbook_url: '{{ or $externalLabels.syncpoint_manual "http://127.0.0.1:8000" }}/operations/troubleshooting/#syncpointnosweep'

  # Each rule reads the daemons' totals or the services' own metrics, so either may be scraped.
  - name: syncpoint-contention
    rules:
      # Timeouts empty these gauges for a moment, which `max_over_time` ignores.
      - alert: SyncpointStalled
        expr: >-
          max(max_over_time(syncpoint_cluster_stalled[1m])) >= 3
          or max_over_time(sum(syncpoint_stalled)[1m:10s]) >= 3
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} transactions are overdue in processes that commit nothing"
          description: They may be waiting for locks. `syncpoint list` names them.
          runbook: docs/operations/troubleshooting.md#syncpointstalled
          runbook_url: '{{ or $externalLabels.syncpoint_manual "http://127.0.0.1:8000" }}/operations/troubleshooting/#syncpointstalled'

      - alert: SyncpointSaturated
        expr: >-
          max(max_over_time(syncpoint_cluster_gate_wait_seconds[1m])) >= 5
          or max(max_over_time(syncpoint_gate_wait_seconds[1m])) >= 5
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Transactions wait {{ $value | humanizeDuration }} for a concurrency slot"
          description: The slots are held by slow transactions, or the load is too high.
          runbook: docs/operations/troubleshooting.md#syncpointsaturated
          runbook_url: '{{ or $externalLabels.syncpoint_manual "http://127.0.0.1:8000" }}/operations/troubleshooting/#syncpointsaturated'

      - alert: SyncpointOverloaded
        expr: >-
          (max(increase(syncpoint_cluster_overload_rejections_total[5m])) >= 5)
          >= 0.01 * sum(max by (outcome) (increase(syncpoint_cluster_transactions_total[5m])))
          or (sum(increase(syncpoint_overload_rejections_total[5m])) >= 5)
          >= 0.01 * sum(increase(syncpoint_transactions_total[5m]))
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Overloaded processes rejected {{ $value | humanize }} transactions in 5 minutes, at least 1% of all"
          description: More work arrives than they can finish in time, or slow transactions hold their slots.
          runbook: docs/operations/troubleshooting.md#syncpointoverloaded
          runbook_url: '{{ or $externalLabels.syncpoint_manual "http://127.0.0.1:8000" }}/operations/troubleshooting/#syncpointoverloaded'

      - alert: SyncpointAborts
        expr: >-
          (max(increase(syncpoint_cluster_transaction_failures_total[5m])) >= 5)
          >= 0.1 * sum(max by (outcome) (increase(syncpoint_cluster_transactions_total[5m])))
          or (sum(increase(syncpoint_transaction_failures_total[5m])) >= 5)
          >= 0.1 * sum(increase(syncpoint_transactions_total[5m]))
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanize }} transactions failed in 5 minutes, at least 10% of all"
          description: Rollbacks that the application chose are not counted. `syncpoint list --state aborted` shows the causes.
          runbook: docs/operations/troubleshooting.md#syncpointaborts
          runbook_url: '{{ or $externalLabels.syncpoint_manual "http://127.0.0.1:8000" }}/operations/troubleshooting/#syncpointaborts'

      - alert: SyncpointUnknownOutcomes
        expr: >-
          (max(increase(syncpoint_cluster_transactions_total{outcome="unknown"}[5m])) >= 3)
          >= 0.01 * sum(max by (outcome) (increase(syncpoint_cluster_transactions_total[5m])))
          or (sum(increase(syncpoint_transactions_total{outcome="unknown"}[5m])) >= 3)
          >= 0.01 * sum(increase(syncpoint_transactions_total[5m]))
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanize }} transactions ended with an unknown outcome in 5 minutes"
          description: Their callers do not know whether they committed. `syncpoint check` inspects the databases and the log.
          runbook: docs/operations/troubleshooting.md#syncpointunknownoutcomes
          runbook_url: '{{ or $externalLabels.syncpoint_manual "http://127.0.0.1:8000" }}/operations/troubleshooting/#syncpointunknownoutcomes'

      - alert: SyncpointDeadlocks
        expr: >-
          (max(increase(syncpoint_cluster_deadlocks_total[5m])) >= 5)
          >= 0.01 * sum(max by (outcome) (increase(syncpoint_cluster_transactions_total[5m])))
          or (sum(increase(syncpoint_deadlocks_total[5m])) >= 5)
          >= 0.01 * sum(increase(syncpoint_transactions_total[5m]))
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanize }} transactions were aborted in 5 minutes to end deadlocks"
          description: Functions lock rows in different orders. `syncpoint show ID` prints a victim's cycle.
          runbook: docs/operations/troubleshooting.md#syncpointdeadlocks
          runbook_url: '{{ or $externalLabels.syncpoint_manual "http://127.0.0.1:8000" }}/operations/troubleshooting/#syncpointdeadlocks'

  # Daemons and services report the same sagas, so these rules take the maximum over all jobs.
  - name: syncpoint-sagas
    rules:
      - alert: SyncpointSagaFailing
        expr: max by (function, step, operation) (syncpoint_saga_steps_failing) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.function }}: the {{ $labels.operation }} {{ $labels.step }} keeps failing ({{ $value }} affected)"
          description: The sagas keep their locks and reservations. `syncpoint sagas list --state failing` names them.
          runbook: docs/operations/troubleshooting.md#syncpointsagafailing
          runbook_url: '{{ or $externalLabels.syncpoint_manual "http://127.0.0.1:8000" }}/operations/troubleshooting/#syncpointsagafailing'

      - alert: SyncpointSagaParked
        expr: max by (function) (syncpoint_sagas_unfinished{state="parked"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.function }}: sagas are parked ({{ $value }} affected)"
          description: They keep their locks until an operator acts. `syncpoint sagas list --state parked` names them.
          runbook: docs/operations/troubleshooting.md#syncpointsagaparked
          runbook_url: '{{ or $externalLabels.syncpoint_manual "http://127.0.0.1:8000" }}/operations/troubleshooting/#syncpointsagaparked'

      # The second term covers errors before a process's first scrape, and the third a setup that scrapes only daemons.
      - alert: SyncpointSagaBug
        expr: >-
          sum by (function) (
          increase(syncpoint_saga_undeclared_errors_total[15m]) > 0
          or (syncpoint_saga_undeclared_errors_total > 0 unless last_over_time(syncpoint_saga_undeclared_errors_total[1h] offset 15m)))
          or on () max(increase(syncpoint_cluster_saga_undeclared_errors_total[15m])) > 0
        labels: {severity: critical}
        annotations:
          summary: '{{ or $labels.function "A saga function" }} raises undeclared exceptions'
          description: Its sagas are compensated or parked. The service's log event `undeclared` has the traceback.
          runbook: docs/operations/troubleshooting.md#syncpointsagabug
          runbook_url: '{{ or $externalLabels.syncpoint_manual "http://127.0.0.1:8000" }}/operations/troubleshooting/#syncpointsagabug'

      # A series begins with its first error, which `increase` does not count. The range skips failed scrapes.
      - alert: SyncpointSagaStepError
        expr: >-
          max by (function, step, error) (
          increase(syncpoint_sagas_undone_total[15m]) > 0
          or (syncpoint_sagas_undone_total > 0 unless last_over_time(syncpoint_sagas_undone_total[1h] offset 15m))
          or increase(syncpoint_cluster_sagas_undone_total[15m]) > 0
          or (syncpoint_cluster_sagas_undone_total > 0 unless last_over_time(syncpoint_cluster_sagas_undone_total[1h] offset 15m)))
        labels: {severity: warning}
        annotations:
          summary: 'Step {{ $labels.step }} of {{ $labels.function }} raises {{ $labels.error }}'
          description: The step does not declare this exception, and its sagas are compensated.
          runbook: docs/operations/troubleshooting.md#syncpointsagasteperror
          runbook_url: '{{ or $externalLabels.syncpoint_manual "http://127.0.0.1:8000" }}/operations/troubleshooting/#syncpointsagasteperror'

      - alert: SyncpointSagaUnowned
        expr: max by (function) (syncpoint_sagas_unowned) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.function }}: sagas have work due and no live process ({{ $value }} affected)"
          description: Start their service. `syncpoint list --state needs-person` names them.
          runbook: docs/operations/troubleshooting.md#syncpointsagaunowned
          runbook_url: '{{ or $externalLabels.syncpoint_manual "http://127.0.0.1:8000" }}/operations/troubleshooting/#syncpointsagaunowned'

      - alert: SyncpointConsumerFailing
        expr: max by (name) (syncpoint_consumer_failing) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: 'Consumer {{ $labels.name }} is stopped or stuck'
          description: Its records are not handled. The dashboard names the process and the exception.
          runbook: docs/operations/troubleshooting.md#syncpointconsumerfailing
          runbook_url: '{{ or $externalLabels.syncpoint_manual "http://127.0.0.1:8000" }}/operations/troubleshooting/#syncpointconsumerfailing'

      # The threshold is the daemon's setting overdue_after.
      - alert: SyncpointWorkOverdue
        expr: >-
          max by (kind, name) (syncpoint_due_work_overdue) > 0
          or min by (kind, name) (syncpoint_due_work_unknown) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: '{{ or $labels.name "The decision log" }}: {{ $labels.kind }} work is overdue or cannot be counted'
          description: Its workers or its relay are missing, blocked or too slow, or it has dead letters. `syncpoint due` shows the backlog.
          runbook: docs/operations/troubleshooting.md#syncpointworkoverdue
          runbook_url: '{{ or $externalLabels.syncpoint_manual "http://127.0.0.1:8000" }}/operations/troubleshooting/#syncpointworkoverdue'

      - alert: SyncpointSagaStepSlow
        expr: >-
          max by (function, step, operation) (syncpoint_saga_step_oldest_age_seconds) > 1800
          unless max by (function, step, operation) (syncpoint_saga_steps_failing) > 0
          unless on (function) max by (function) (syncpoint_sagas_unowned) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.function }}: the {{ $labels.operation }} {{ $labels.step }} has been running for {{ $value | humanizeDuration }}"
          description: It may hang. `syncpoint sagas list` shows what each saga is doing.
          runbook: docs/operations/troubleshooting.md#syncpointsagastepslow
          runbook_url: '{{ or $externalLabels.syncpoint_manual "http://127.0.0.1:8000" }}/operations/troubleshooting/#syncpointsagastepslow'

      - alert: SyncpointSagaScanStale
        expr: time() - max by (job, instance) (syncpoint_saga_scan_timestamp_seconds) > 300
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} last counted the sagas {{ $value | humanizeDuration }} ago"
          description: Its saga metrics are out of date. Check its connection to the decision log.
          runbook: docs/operations/troubleshooting.md#syncpointsagascanstale
          runbook_url: '{{ or $externalLabels.syncpoint_manual "http://127.0.0.1:8000" }}/operations/troubleshooting/#syncpointsagascanstale'

      - alert: SyncpointLRAFailing
        expr: max(syncpoint_lras_failing) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Callbacks of long running actions keep failing ({{ $value }} affected)
          description: A participant does not confirm. `syncpoint sagas list --state failing` names the actions.
          runbook: docs/operations/troubleshooting.md#syncpointlrafailing
          runbook_url: '{{ or $externalLabels.syncpoint_manual "http://127.0.0.1:8000" }}/operations/troubleshooting/#syncpointlrafailing'

      - alert: SyncpointLRAFailed
        expr: max(syncpoint_lras_unfinished{state="failed"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Long running actions failed to close or cancel ({{ $value }} affected)
          description: A participant's data needs repair. `syncpoint sagas list --state parked` names the actions.
          runbook: docs/operations/troubleshooting.md#syncpointlrafailed
          runbook_url: '{{ or $externalLabels.syncpoint_manual "http://127.0.0.1:8000" }}/operations/troubleshooting/#syncpointlrafailed'
