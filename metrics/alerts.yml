# Written by metrics/gen.
groups:
- name: idempotency
  rules:
  - alert: IdempotencyDeadLetter
    expr: |-
      sum by (cluster, namespace, job, subscriber, topic) (
        (
          last_over_time(idempotency_attempts_total{outcome=~"failed|refused"}[15m]) unless last_over_time(idempotency_attempts_total{outcome=~"failed|refused"}[15m] offset 15m)
          or increase(idempotency_attempts_total{outcome=~"failed|refused"}[15m])
        ) unless ignoring (outcome) last_over_time(idempotency_failures_healed[15m]) == 1
      ) > 0
    for: 2m
    labels:
      severity: critical
    annotations:
      summary: "{{ $labels.job }}: {{ $labels.subscriber }} gave up an event from topic {{ $labels.topic }}"
      description: |-
        The handler failed on all its attempts, or the message has no valid event ID. No redelivery has succeeded within 2 minutes.

        Affected: One event, which has had no effect. It is in the dead-letter queue. Without a `PoisonQueue`, the broker redelivers it until it succeeds.

        1. Open the operator page, which lists the events that failed and their errors. The log of the service has them after `event failed`.
        2. Fix the cause.
        3. Move the message from the dead-letter queue back to its topic. The alert ends after 15 minutes, even if you do not.
      runbook_url: https://github.com/watermill-idempotency/idempotency/blob/main/docs/guides/operate.md#idempotencydeadletter
  - alert: IdempotencyParkedLong
    expr: |-
      time() - min by (cluster, namespace, job, name) (idempotency_oldest_parked_timestamp_seconds) > 1800
    for: 0m
    labels:
      severity: warning
    annotations:
      summary: "{{ $labels.job }}: an event of {{ $labels.name }} has been parked for {{ $value | humanizeDuration }}"
      description: |-
        For 30 minutes, no retry of an event has succeeded, or another service has been down.

        Affected: This event and later ones with its key. They are late, but not lost.

        1. Open the operator page, which groups parked events by their error.
        2. Fix the cause. The events go on at their next retry, or when you retry them on the page.
      runbook_url: https://github.com/watermill-idempotency/idempotency/blob/main/docs/guides/operate.md#idempotencyparkedlong
  - alert: IdempotencyParkedStuck
    expr: |-
      max by (cluster, namespace, job, name) (idempotency_parked_events{waits_for="person"}) > 0
    for: 0m
    labels:
      severity: critical
    annotations:
      summary: "{{ $labels.job }}: parked events of {{ $labels.name }} that wait for a person: {{ $value }}"
      description: |-
        An event has used up its retries, its error is permanent, or its message was refused.

        Affected: These events, and usually later ones with their keys. They wait until you act.

        1. Open the operator page, which shows error and payload of parked events.
        2. Fix the cause and retry the events. Discard one only if nobody needs it.
      runbook_url: https://github.com/watermill-idempotency/idempotency/blob/main/docs/guides/operate.md#idempotencyparkedstuck
  - alert: IdempotencyParkedUnserved
    expr: |-
      max by (cluster, namespace, job, name) (sum without (waits_for) (idempotency_parked_events) * (1 - idempotency_parking_served)) > 0
    for: 15m
    labels:
      severity: critical
    annotations:
      summary: "{{ $labels.job }}: parked events of {{ $labels.name }} that no subscriber retries: {{ $value }}"
      description: |-
        For 15 minutes, no subscriber with this name has run. It was stopped or renamed, or runs without parking.

        Affected: All parked events of this name. If the handler still runs, later events overtake them.

        1. Start the service with this name in `parking.Subscriber`.
        2. If nobody needs the events, discard them on the operator page.
      runbook_url: https://github.com/watermill-idempotency/idempotency/blob/main/docs/guides/operate.md#idempotencyparkedunserved
  - alert: IdempotencyParkingFull
    expr: |-
      max by (cluster, namespace, job, name) (idempotency_parking_full) > 0
    for: 5m
    labels:
      severity: critical
    annotations:
      summary: "{{ $labels.job }}: {{ $labels.name }} holds messages, because it cannot park any more"
      description: |-
        For 5 minutes, the parked events have been at a limit, in all or for one key. Or a message has been too large to park.

        Affected: The held messages and those behind them at the broker, even with other keys. None is lost.

        1. Open the operator page. Fix the cause of the largest group of parked events, and retry it.
        2. If that takes long or a message is too large, raise the limit that the log names.
      runbook_url: https://github.com/watermill-idempotency/idempotency/blob/main/docs/guides/operate.md#idempotencyparkingfull
  - alert: IdempotencyConflict
    expr: |-
      sum by (cluster, namespace, job, subscriber, topic) (
        idempotency_attempts_total{outcome="conflict"} unless last_over_time(idempotency_attempts_total{outcome="conflict"}[15m] offset 15m)
        or increase(idempotency_attempts_total{outcome="conflict"}[15m])
      ) > 0
    for: 0m
    labels:
      severity: warning
    annotations:
      summary: "{{ $labels.job }}: {{ $labels.subscriber }} refused an event from topic {{ $labels.topic }}, because another event has its ID"
      description: |-
        A producer gave one ID to two events, or sent one event again in another form.

        Affected: The second event, which has had no effect and is parked or in the dead-letter queue. The first one is processed.

        1. Open the operator page, which shows when the first event was processed. If the second one is parked, it shows its message.
        2. If the events are different, fix the producer, and publish the second one with an ID of its own.
        3. If they are the same, nothing is missing. Name the fields that change in `WithIgnoredFields`.
      runbook_url: https://github.com/watermill-idempotency/idempotency/blob/main/docs/guides/operate.md#idempotencyconflict
  - alert: IdempotencyWaiting
    expr: |-
      time() - min by (cluster, namespace, job, subscriber) (idempotency_oldest_waiting_timestamp_seconds) > 300
    for: 0m
    labels:
      severity: critical
    annotations:
      summary: "{{ $labels.job }}: {{ $labels.subscriber }} has been working on one event for {{ $value | humanizeDuration }}"
      description: |-
        The handler hangs or waits for a lock, or the database, another service or a wrong setting holds up the event.

        Affected: This event, and often those behind it. They are late, but not lost.

        1. Search the log of the service for `messages wait for`. The line names the cause. Troubleshooting has a fix for each.
        2. If messages wait for their handler, end the session that blocks it.
        3. If the handler is meant to take so long, raise the limit of this alert.
      runbook_url: https://github.com/watermill-idempotency/idempotency/blob/main/docs/guides/operate.md#idempotencywaiting
  - alert: IdempotencyReturned
    expr: |-
      sum by (cluster, namespace, job, subscriber, topic) (
        idempotency_attempts_total{outcome="returned"} unless last_over_time(idempotency_attempts_total{outcome="returned"}[5m] offset 5m)
        or increase(idempotency_attempts_total{outcome="returned"}[5m])
      ) > 0
    for: 15m
    labels:
      severity: critical
    annotations:
      summary: "{{ $labels.job }}: events from topic {{ $labels.topic }} go back to the broker before {{ $labels.subscriber }} has processed them"
      description: |-
        For 15 minutes, the broker has been taking events back, or the handler nacks them.

        Affected: The events of this subscriber and topic. They are not lost, but make no progress.

        1. Search the log of the service for `messages wait for` and `goes back to the broker`. The lines name the cause.
        2. If the log has `handler takes longer than the broker waits for the ack`, raise the setting that the line names.
      runbook_url: https://github.com/watermill-idempotency/idempotency/blob/main/docs/guides/operate.md#idempotencyreturned
  - alert: IdempotencyUnpublished
    expr: |-
      time() - min by (cluster, namespace, job, subscriber) (idempotency_oldest_unpublished_timestamp_seconds) > 1800
    for: 0m
    labels:
      severity: critical
    annotations:
      summary: "{{ $labels.job }}: messages that {{ $labels.subscriber }} returned have been unpublished for {{ $value | humanizeDuration }}"
      description: |-
        The handler succeeded, but the broker has not got the messages that it returned.

        Affected: The services that read these messages. None is lost, because the database stores them.

        1. Open the operator page, which lists the messages. Search the log of the service for `messages wait for a publisher` and `left behind`.
        2. If the broker was down, repair it. The handler tries again each minute, once it has received an event.
        3. If the broker refuses them, raise its limit and restart the service.
        4. If the handler was removed, start it again.
        5. Discard messages on the page only if nobody needs them.
      runbook_url: https://github.com/watermill-idempotency/idempotency/blob/main/docs/guides/operate.md#idempotencyunpublished
  - alert: IdempotencyUncertainCall
    expr: |-
      max by (cluster, namespace, job) (idempotency_uncertain_calls) > 0
    for: 5m
    labels:
      severity: warning
    annotations:
      summary: "{{ $labels.job }}: calls to other services that may have been executed: {{ $value }}"
      description: |-
        Another service did not answer, and a second call might charge a customer twice. So the middleware does not repeat it.

        Affected: The customers of these calls. The events that need the answers are parked or in the dead-letter queue.

        1. Open the operator page, which lists the calls.
        2. Look up each call at the other service, and enter on the page what you find.
        3. Retry the parked event, or move it from the dead-letter queue back to its topic.
      runbook_url: https://github.com/watermill-idempotency/idempotency/blob/main/docs/guides/operate.md#idempotencyuncertaincall
  - alert: IdempotencyNotPurged
    expr: |-
      clamp_min(time() - min by (cluster, namespace, job, subscriber) (
        idempotency_oldest_claim_timestamp_seconds and on (cluster, namespace, job, subscriber) idempotency_attempts_total
        or idempotency_oldest_claim_timestamp_seconds and on (cluster, namespace, subscriber)
          count by (cluster, namespace, subscriber) (count by (cluster, namespace, job, subscriber) (idempotency_oldest_claim_timestamp_seconds)) == 1
      ) - on (cluster, namespace, job) group_left () max by (cluster, namespace, job) (max_over_time(idempotency_retention_seconds[3h])), 0) > 3 * 3600
      and min by (cluster, namespace, job, subscriber) (idempotency_oldest_claim_timestamp_seconds)
        == min by (cluster, namespace, job, subscriber) (idempotency_oldest_claim_timestamp_seconds offset 3h)
      unless sum by (cluster, namespace, job, subscriber) (increase(idempotency_attempts_total{outcome=~"processed|duplicate"}[3h] offset 2h)) == 0
    for: 0m
    labels:
      severity: warning
    annotations:
      summary: "{{ $labels.job }}: old claims of {{ $labels.subscriber }} should have been deleted {{ $value | humanizeDuration }} ago"
      description: |-
        Each instance deletes old claims once an hour, but for 3 hours, it has deleted none of this subscriber.

        Affected: No event. Only the table grows.

        1. Search the log of the service for `purge failed`. The line says why the database refuses to delete them.
        2. If `WithRetention` is not set, or longer than the retention that `metrics.New` got, make both equal.
        3. If the subscriber no longer runs, delete its claims with `store.Purge`.
        4. If `IdempotencyUnpublished` fires for this subscriber, resolve that first. Claims of events with unpublished messages stay.
      runbook_url: https://github.com/watermill-idempotency/idempotency/blob/main/docs/guides/operate.md#idempotencynotpurged
  - alert: IdempotencyRetentionTooShort
    expr: |-
      histogram_quantile(1, sum by (cluster, namespace, job, subscriber, le) (
        idempotency_duplicate_age_seconds_bucket unless last_over_time(idempotency_duplicate_age_seconds_bucket[1h] offset 1h)
        or increase(idempotency_duplicate_age_seconds_bucket[1h])
      ))
      / on (cluster, namespace, job) group_left () max by (cluster, namespace, job) (idempotency_retention_seconds) > 0.5
    for: 0m
    labels:
      severity: warning
    annotations:
      summary: "{{ $labels.job }}: {{ $labels.subscriber }} got a duplicate shortly before its claim would have been deleted"
      description: |-
        An event arrived again when more than half of the retention had passed.

        Affected: No event yet, because the duplicate was skipped. After the retention, it would have been processed again.

        1. If somebody replays old events, stop the replay.
        2. Raise `WithRetention` and the retention that `metrics.New` gets.
        3. Continue the replay. Leave out events that are older than the old retention, because their claims are gone.
      runbook_url: https://github.com/watermill-idempotency/idempotency/blob/main/docs/guides/operate.md#idempotencyretentiontooshort
  - alert: IdempotencyDatabaseDown
    expr: |-
      min by (cluster, namespace, job) (idempotency_store_up) < 1
    for: 2m
    labels:
      severity: critical
    annotations:
      summary: "{{ $labels.job }}: the database does not answer"
      description: |-
        For 2 minutes, at least one instance has got no answer from the database within 5 seconds, or an error.

        Affected: All events of this service may wait. None is lost, and the consumers continue when the database is back.

        1. Run `idempotency status` with the `DATABASE_URL` of the service. It prints the error.
        2. Repair the database. There is nothing to repair in the service.
        3. If the consumers work, only the metrics are affected. Look at their pool and at the rights of their user.
      runbook_url: https://github.com/watermill-idempotency/idempotency/blob/main/docs/guides/operate.md#idempotencydatabasedown
