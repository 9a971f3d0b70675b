# Written by metrics/gen.
groups:
- name: idempotency
  rules:
  - record: subscriber:idempotency_paused:seconds
    expr: |-
      time() - max by (cluster, namespace, job, subscriber) (last_over_time(idempotency_paused_timestamp_seconds[1d]))
      and on (cluster, namespace, job, subscriber) (
        idempotency_paused_timestamp_seconds
        # While no instance can read the database, as during a restart, the pause counts for up to a day.
        or subscriber:idempotency_paused:seconds unless on (cluster, namespace, job) idempotency_store_up == 1
      )
  - record: name:idempotency_parked_events:failed
    expr: |-
      max by (cluster, namespace, job, name) (sum without (waits_for) (idempotency_parked_events{waits_for=~"retry|person"}))
      or name:idempotency_parked_events:failed and on (cluster, namespace, job, name) last_over_time(idempotency_parked_events[15m])
  - record: name:idempotency_parked_events:failed_or_behind
    expr: |-
      max by (cluster, namespace, job, name) (sum without (waits_for) (idempotency_parked_events{waits_for=~"retry|person|key"}))
      or name:idempotency_parked_events:failed_or_behind and on (cluster, namespace, job, name) last_over_time(idempotency_parked_events[15m])
  - record: name:idempotency_parked_events:failed_before
    expr: |-
      name:idempotency_parked_events:failed_before and on (cluster, namespace, job, name) ALERTS{alertname="IdempotencyParkedMany", alertstate="firing"}
      or (0 * (time() - min by (cluster, namespace, job, name) (idempotency_oldest_parked_timestamp_seconds) <= 900)
            or min_over_time(name:idempotency_parked_events:failed[900s]))
  - record: name:idempotency_attempts:increase4m
    expr: |-
      sum by (cluster, namespace, job, name, outcome) (label_replace(
        idempotency_attempts_total{outcome=~"processed|parked"} - idempotency_attempts_total{outcome=~"processed|parked"} offset 4m
          unless resets(idempotency_attempts_total{outcome=~"processed|parked"}[5m]) > 0
        or idempotency_attempts_total{outcome=~"processed|parked"}, "name", "$1", "subscriber", "(.*)"))
  - record: name:idempotency_parked_events:newly_failed
    expr: |-
      name:idempotency_parked_events:failed - name:idempotency_parked_events:failed_before
      - max by (cluster, namespace, job, name) (max_over_time(idempotency_parked_events{waits_for="service"}[5m]))
  - record: name:idempotency_parked_events:increase4m
    expr: |-
      name:idempotency_parked_events:failed_or_behind
      - (0 * (time() - min by (cluster, namespace, job, name) (idempotency_oldest_parked_timestamp_seconds) <= 240)
            or min_over_time(name:idempotency_parked_events:failed_or_behind[240s]))
  - record: subscriber:idempotency_finished:increase5m
    expr: |-
      sum by (cluster, namespace, job, subscriber) (
        last_over_time(idempotency_attempts_total{outcome=~"processed|duplicate"}[5m])
          - last_over_time(idempotency_attempts_total{outcome=~"processed|duplicate"}[1h] offset 5m) >= 0
        or last_over_time(idempotency_attempts_total{outcome=~"processed|duplicate"}[5m])
      )
  - record: subscriber:idempotency_finished:was_busy
    expr: |-
      # The value is 1 if the handler had at least 10 events per 5 minutes in 55 of the last 70 minutes.
      sum_over_time((subscriber:idempotency_finished:increase5m >= bool 10)[70m:1m]) >= bool 55
      # Nothing is recorded while the handler is quiet, so the last value is that of its last event.
      and subscriber:idempotency_finished:increase5m > 0
      # A pause keeps that value, however long it lasts.
      or last_over_time(subscriber:idempotency_finished:was_busy[1d]) and subscriber:idempotency_paused:seconds
  - alert: IdempotencyQuiet
    expr: |-
      last_over_time(subscriber:idempotency_finished:was_busy[1d]) == 1
      unless max_over_time(subscriber:idempotency_finished:increase5m[5m]) > 0
      unless on (job, subscriber) subscriber:idempotency_quiet:expected
      unless last_over_time(subscriber:idempotency_paused:seconds[10m])
    for: 2m
    labels:
      severity: warning
    annotations:
      summary: "{{ $labels.job }}: {{ $labels.subscriber }} was busy, and has stopped finishing events"
      description: |-
        The handler has finished no event for 12 minutes, after about an hour of steady traffic.

        Affected: Unless the producer is idle, events wait. The alert ends with the next finished event, or after a day.

        1. Check the broker's lag. If events wait, check that the service runs, and search its log for errors of the broker and for `messages wait for`.
        2. If none wait, check the producer and the handler's topic. After a rename, see "Rename a handler" in the manual.
        3. If it is normal that no events arrive, see "Exempt a handler that stops at night" in the manual.
      runbook_url: https://github.com/watermill-idempotency/idempotency/blob/main/docs/alerts.md#idempotencyquiet
  - alert: IdempotencyPausedLong
    expr: |-
      subscriber:idempotency_paused:seconds > 3600
    for: 0m
    labels:
      severity: warning
    annotations:
      summary: "{{ $labels.job }}: {{ $labels.subscriber }} has been paused for {{ $value | humanizeDuration }}"
      description: |-
        The handler has been paused for more than an hour.

        Affected: Its new and parked events wait. After a restart, so do its returned messages that are not yet published. The broker may delete events that wait too long.

        1. Find out who paused it with `idempotency changes SUBSCRIBER`, and ask whether the repair is finished.
        2. If it is, run `idempotency resume SUBSCRIBER`.
      runbook_url: https://github.com/watermill-idempotency/idempotency/blob/main/docs/alerts.md#idempotencypausedlong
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
      summary: "{{ $labels.job }}: {{ $labels.subscriber }} failed to process an event from topic {{ $labels.topic }}"
      description: |-
        An event has failed on all its attempts, or has no valid event ID.

        Affected: The event is in the dead-letter queue. If you have none, the broker keeps redelivering it.

        1. Find the error on the operator page, and fix its cause.
        2. Follow "Replay dead letters" in the manual. The alert ends after 15 minutes, even if the message is still there.
      runbook_url: https://github.com/watermill-idempotency/idempotency/blob/main/docs/alerts.md#idempotencydeadletter
  - alert: IdempotencyParkedMany
    expr: |-
      # Five events have failed within 15 minutes, and more than a tenth of the events of the last 4 minutes are parked.
      name:idempotency_parked_events:newly_failed >= 5
      and name:idempotency_parked_events:increase4m > ignoring (outcome) name:idempotency_attempts:increase4m{outcome="processed"} / 9
      # The alert lasts until these events are gone.
      or name:idempotency_parked_events:failed > name:idempotency_parked_events:failed_before
      and on (cluster, namespace, job, name) ALERTS{alertname="IdempotencyParkedMany", alertstate="firing"}
    for: 1m
    labels:
      severity: critical
    annotations:
      summary: "{{ $labels.job }}: {{ $labels.name }} has failed on many events and parked them"
      description: |-
        At least five events have failed, and the handler has lately parked more than a tenth of its events.

        Affected: These events are late, but not lost.

        1. Find the error on the operator page. If a deployment caused it, roll back. If another service is down, repair it.
        2. Run `idempotency retry-all SUBSCRIBER`.
        3. If the payload is wrong, follow "Correct a malformed event" in the manual.
      runbook_url: https://github.com/watermill-idempotency/idempotency/blob/main/docs/alerts.md#idempotencyparkedmany
  - alert: IdempotencyParkedLong
    expr: |-
      time() - min by (cluster, namespace, job, name) (idempotency_oldest_parked_timestamp_seconds) > 1800
      unless on (cluster, namespace, job, name) label_replace(last_over_time(subscriber:idempotency_paused:seconds[30m]), "name", "$1", "subscriber", "(.*)")
    for: 0m
    labels:
      severity: warning
    annotations:
      summary: "{{ $labels.job }}: an event of {{ $labels.name }} has been parked for {{ $value | humanizeDuration }}"
      description: |-
        An event has been parked for more than 30 minutes.

        Affected: This event is late, and so are later events with the same ordering key.

        1. Find the error on the operator page, fix its cause, and retry the event.
        2. If the payload is wrong, follow "Correct a malformed event" in the manual.
      runbook_url: https://github.com/watermill-idempotency/idempotency/blob/main/docs/alerts.md#idempotencyparkedlong
  - alert: IdempotencyParkedStuck
    expr: |-
      max by (cluster, namespace, job, name) (idempotency_parked_events{waits_for="person"}) > 0
    for: 0m
    labels:
      severity: critical
    annotations:
      summary: "{{ $labels.job }}: parked events of {{ $labels.name }} that wait for a person: {{ $value }}"
      description: |-
        A parked event will not be retried, because it has used up its retries or its error is permanent.

        Affected: The event waits for you, and later events with the same ordering key usually wait behind it.

        1. Find the error on the operator page, fix its cause, and retry the event. Discard it only if nobody needs it.
        2. If the payload is wrong, follow "Correct a malformed event" in the manual.
      runbook_url: https://github.com/watermill-idempotency/idempotency/blob/main/docs/alerts.md#idempotencyparkedstuck
  - alert: IdempotencyParkedUnserved
    expr: |-
      max by (cluster, namespace, job, name) (sum without (waits_for) (idempotency_parked_events) * (1 - idempotency_parking_served)) > 0
    for: 15m
    labels:
      severity: critical
    annotations:
      summary: "{{ $labels.job }}: parked events of {{ $labels.name }} that no subscriber retries: {{ $value }}"
      description: |-
        Events are parked under a subscriber ID that no instance has used for 15 minutes.

        Affected: Nobody retries these events, and later ones may overtake them.

        1. Start the handler with parking and with that subscriber ID. After a rename, see "Rename a handler" in the manual.
        2. If nobody needs the events, discard them on the operator page.
      runbook_url: https://github.com/watermill-idempotency/idempotency/blob/main/docs/alerts.md#idempotencyparkedunserved
  - alert: IdempotencyParkingFull
    expr: |-
      max by (cluster, namespace, job, name) (idempotency_parking_full) > 0
    for: 5m
    labels:
      severity: critical
    annotations:
      summary: "{{ $labels.job }}: {{ $labels.name }} holds messages, because it cannot park any more"
      description: |-
        For 5 minutes, a message could not be parked, because it is too large or a limit is reached.

        Affected: The message is held, and blocks those behind it at the broker.

        1. To make room, fix the cause of the largest group on the operator page, and retry that group.
        2. If that is not enough, raise `parking.WithLimit` or `parking.WithKeyLimit`, as the log says.
      runbook_url: https://github.com/watermill-idempotency/idempotency/blob/main/docs/alerts.md#idempotencyparkingfull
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
      summary: "{{ $labels.job }}: {{ $labels.subscriber }} refused an event from topic {{ $labels.topic }}, because another event has the same event ID"
      description: |-
        A message has the event ID of a processed event, but other content.

        Affected: The second message has had no effect, and is parked or in the dead-letter queue.

        1. If it corrects the first, do not give it a new event ID, because handlers would run twice. If the first is still parked, see "Correct a malformed event" in the manual.
        2. If it is a separate event, fix the producer. Publish it with a new event ID only if no handler has processed it.
        3. If it is the same event, pass the fields that change to `WithIgnoredFields`.
      runbook_url: https://github.com/watermill-idempotency/idempotency/blob/main/docs/alerts.md#idempotencyconflict
  - alert: IdempotencyWaiting
    expr: |-
      time() - min by (cluster, namespace, job, subscriber) (idempotency_oldest_waiting_timestamp_seconds) > 300
    for: 0m
    labels:
      severity: critical
    annotations:
      summary: "{{ $labels.job }}: {{ $labels.subscriber }} has been working on one event for {{ $value | humanizeDuration }}"
      description: |-
        For more than 5 minutes, one event has been held, or its handler has been running.

        Affected: This event is late, and it often blocks the events behind it.

        1. Search the log for `messages wait for`, and look that line up in "Log lines" in the manual. A restart alone ends this alert only for 5 minutes.
        2. If the handler is meant to take so long, raise the limit of this alert.
      runbook_url: https://github.com/watermill-idempotency/idempotency/blob/main/docs/alerts.md#idempotencywaiting
  - alert: IdempotencyReturned
    expr: |-
      sum by (cluster, namespace, job, subscriber, topic) (
        idempotency_attempts_total{outcome="returned"} unless last_over_time(idempotency_attempts_total{outcome="returned"}[5m] offset 5m)
        or increase(idempotency_attempts_total{outcome="returned"}[5m])
      ) > 0
      unless ignoring (topic) subscriber:idempotency_paused:seconds
    for: 15m
    labels:
      severity: critical
    annotations:
      summary: "{{ $labels.job }}: events from topic {{ $labels.topic }} go back to the broker before {{ $labels.subscriber }} has processed them"
      description: |-
        For 15 minutes, events have kept going back to the broker unprocessed.

        Affected: These events make no progress, but are not lost.

        1. Search the log for `messages wait for` and `goes back to the broker`, which name the cause.
        2. If the log has `handler takes longer than the broker waits`, raise the setting that the line names.
      runbook_url: https://github.com/watermill-idempotency/idempotency/blob/main/docs/alerts.md#idempotencyreturned
  - alert: IdempotencyUnpublished
    expr: |-
      time() - min by (cluster, namespace, job, subscriber) (idempotency_oldest_unpublished_timestamp_seconds) > 1800
      unless last_over_time(subscriber:idempotency_paused:seconds[10m])
    for: 0m
    labels:
      severity: critical
    annotations:
      summary: "{{ $labels.job }}: messages that {{ $labels.subscriber }} returned have been unpublished for {{ $value | humanizeDuration }}"
      description: |-
        The messages that a handler returned more than 30 minutes ago are still not published.

        Affected: The messages are late, but not lost.

        1. If the log has `messages wait for a publisher`, repair the broker. If a message is too large, raise the broker's limit and restart the service.
        2. Check that the handler runs, and has received an event since its start. Only then does it publish its old messages.
        3. If nobody needs the messages, discard them on the operator page.
      runbook_url: https://github.com/watermill-idempotency/idempotency/blob/main/docs/alerts.md#idempotencyunpublished
  - alert: IdempotencyOutboxStuck
    expr: |-
      time() - min by (cluster, namespace, job, outbox) (idempotency_oldest_outbox_timestamp_seconds) > 300
    for: 0m
    labels:
      severity: critical
    annotations:
      summary: "{{ $labels.job }}: a message has waited in outbox {{ $labels.outbox }} for {{ $value | humanizeDuration }}"
      description: |-
        A message has been in the outbox for more than 5 minutes.

        Affected: The message is late, and later messages wait behind it.

        1. If the log has `outbox cannot`, repair the broker, or see "When messages wait" in the manual. Do not publish the messages by hand, because they would arrive twice.
        2. Otherwise, check that an instance forwards this outbox. If that is too slow, set `outbox.WithKey`.
      runbook_url: https://github.com/watermill-idempotency/idempotency/blob/main/docs/alerts.md#idempotencyoutboxstuck
  - alert: IdempotencyOutboxUnreadable
    expr: |-
      min by (cluster, namespace, job, outbox) (idempotency_outbox_readable) < 1
    for: 5m
    labels:
      severity: critical
    annotations:
      summary: "{{ $labels.job }}: the service may not read its outbox {{ $labels.outbox }}"
      description: |-
        The database role of the service may insert into an outbox, but not read it.

        Affected: This role cannot forward the messages, so they wait.

        1. Grant `select` on the table to the role. See "Privileges" in the manual.
      runbook_url: https://github.com/watermill-idempotency/idempotency/blob/main/docs/alerts.md#idempotencyoutboxunreadable
  - alert: IdempotencyDelayedMessagesOverdue
    expr: |-
      max by (cluster, namespace, job, outbox) (idempotency_delayed_overdue_seconds) > 300
    for: 0m
    labels:
      severity: critical
    annotations:
      summary: "{{ $labels.job }}: a delayed message of outbox {{ $labels.outbox }} is overdue by {{ $value | humanizeDuration }}"
      description: |-
        A delayed message was due more than 5 minutes ago and hasn't been sent.

        Affected: This outbox's delayed messages are late, but not lost.

        1. If `IdempotencyOutboxStuck` is firing too, resolve that first, because due messages wait for the outbox.
        2. Run `idempotency status` twice. If the row number under NEXT DUE changes, a burst is draining, and the alert clears once the outbox catches up.
        3. If the log has `outbox cannot`, fix the error in that line.
        4. Otherwise, start an instance that forwards this outbox with `outbox.WithDelays`. A deployment or rollback may have removed the option.
      runbook_url: https://github.com/watermill-idempotency/idempotency/blob/main/docs/alerts.md#idempotencydelayedmessagesoverdue
  - alert: IdempotencyDelayedMessagesUnreadable
    expr: |-
      min by (cluster, namespace, job, outbox) (idempotency_delayed_readable) < 1
    for: 5m
    labels:
      severity: critical
    annotations:
      summary: "{{ $labels.job }}: the service cannot read the delayed messages of outbox {{ $labels.outbox }}"
      description: |-
        For 5 minutes, the service has been unable to read an outbox's table of delayed messages.

        Affected: Delayed messages may be stuck, and `IdempotencyDelayedMessagesOverdue` can't detect that.

        1. Check that the service's role has `select` on the table. See "Privileges" in the manual.
        2. If it does, look for a session that has locked the table, such as a migration.
      runbook_url: https://github.com/watermill-idempotency/idempotency/blob/main/docs/alerts.md#idempotencydelayedmessagesunreadable
  - alert: IdempotencyUncertainCall
    expr: |-
      max by (cluster, namespace, job) (idempotency_uncertain_calls) > 0
    for: 5m
    labels:
      severity: warning
    annotations:
      summary: "{{ $labels.job }}: calls to other services that may have been executed: {{ $value }}"
      description: |-
        A call to another service got no answer, so it may have been executed.

        Affected: The events that need the answer are parked or in the dead-letter queue.

        1. Follow "Settle uncertain calls" in the manual.
      runbook_url: https://github.com/watermill-idempotency/idempotency/blob/main/docs/alerts.md#idempotencyuncertaincall
  - alert: IdempotencyNotPurged
    expr: |-
      clamp_min(time() - min by (cluster, namespace, job, subscriber) (
        idempotency_oldest_claim_timestamp_seconds and on (cluster, namespace, job, subscriber) idempotency_attempts_total
        or idempotency_oldest_claim_timestamp_seconds and on (cluster, namespace, subscriber)
          count by (cluster, namespace, subscriber) (count by (cluster, namespace, job, subscriber) (idempotency_oldest_claim_timestamp_seconds)) == 1
      ) - on (cluster, namespace, job) group_left () max by (cluster, namespace, job) (max_over_time(idempotency_retention_seconds[3h])), 0) > 3 * 3600
      and min by (cluster, namespace, job, subscriber) (idempotency_oldest_claim_timestamp_seconds)
        - min by (cluster, namespace, job, subscriber) (idempotency_oldest_claim_timestamp_seconds offset 3h) <= 3 * 3600
      unless sum by (cluster, namespace, job, subscriber) (increase(idempotency_attempts_total{outcome=~"processed|duplicate"}[3h] offset 2h)) == 0
      unless last_over_time(subscriber:idempotency_paused:seconds[3h])
    for: 0m
    labels:
      severity: warning
    annotations:
      summary: "{{ $labels.job }}: old claims of {{ $labels.subscriber }} should have been deleted {{ $value | humanizeDuration }} ago"
      description: |-
        Some claims are older than the retention, and that backlog has not shrunk in 3 hours.

        Affected: No event is affected, but the table of claims keeps growing.

        1. Search the log for `purge failed`. If it has `purge is still deleting` instead, the database is too slow.
        2. Check that `WithRetention` and `metrics.New` get the same retention.
        3. If `IdempotencyUnpublished` fires, resolve that first, because a claim stays until its returned messages are published.
        4. If the handler was removed, delete its claims with `store.Purge`.
      runbook_url: https://github.com/watermill-idempotency/idempotency/blob/main/docs/alerts.md#idempotencynotpurged
  - alert: IdempotencyRetentionTooShort
    expr: |-
      histogram_quantile(1, sum by (cluster, namespace, job, subscriber, le) (
        idempotency_duplicate_age_seconds_bucket unless last_over_time(idempotency_duplicate_age_seconds_bucket[1h] offset 1h)
        or increase(idempotency_duplicate_age_seconds_bucket[1h])
      ))
      / on (cluster, namespace, job) group_left () max by (cluster, namespace, job) (idempotency_retention_seconds) > 0.5
      unless last_over_time(subscriber:idempotency_paused:seconds[2h])
        / on (cluster, namespace, job) group_left () max by (cluster, namespace, job) (idempotency_retention_seconds) > 0.5
    for: 0m
    labels:
      severity: warning
    annotations:
      summary: "{{ $labels.job }}: {{ $labels.subscriber }} got a duplicate shortly before its claim would have been deleted"
      description: |-
        A duplicate arrived after more than half of the retention. One that arrives after the retention is processed again.

        Affected: This duplicate was skipped, so it has done no harm.

        1. Stop any replay of old events, and raise the retention in `WithRetention` and `metrics.New`.
        2. When you continue, leave out events that are older than the old retention, because their claims are gone.
      runbook_url: https://github.com/watermill-idempotency/idempotency/blob/main/docs/alerts.md#idempotencyretentiontooshort
  - alert: IdempotencyWiringMistake
    expr: |-
      max by (cluster, namespace, job, mistake) (last_over_time(idempotency_wiring_mistake[15m])) > 0
    for: 0m
    labels:
      severity: warning
    annotations:
      summary: "{{ $labels.job }}: {{ $labels.mistake }}"
      description: |-
        The library has logged a mistake in the setup of the service.

        Affected: An event may take effect twice, out of order or not at all.

        1. Search the log for the text in the label `mistake`, from the start of the instance. Deploy the fix that it names. The alert ends 15 minutes later.
        2. If the setup is intended, see "Unprotected writes" in the manual, or silence the alert for that `mistake`.
      runbook_url: https://github.com/watermill-idempotency/idempotency/blob/main/docs/alerts.md#idempotencywiringmistake
  - alert: IdempotencyDatabaseDown
    expr: |-
      min by (cluster, namespace, job) (idempotency_store_up) < 1
    for: 2m
    labels:
      severity: critical
    annotations:
      summary: "{{ $labels.job }}: the database is unreachable from {{ $all := printf \"idempotency_store_up{cluster=%q, namespace=%q, job=%q}\" $labels.cluster $labels.namespace $labels.job }}{{ $down := print $all \" == 0\" | query | sortByLabel \"instance\" }}{{ len $down }} of {{ query $all | len }} instances:{{ range $i, $one := $down }}{{ if lt $i 5 }} {{ $one.Labels.instance }}{{ else if eq $i 5 }} and more{{ end }}{{ end }}"
      description: |-
        For 2 minutes, at least one instance has been unable to read its metrics from the database.

        Affected: The events of these instances may wait. Their consumers continue when they reach the database again.

        1. If only some instances are affected, the database is up, and `idempotency status` may show nothing. Search their log for `messages wait for`. Repair their network or credentials, or stop them so that the others take over.
        2. If all are affected, run `idempotency status` with the `DATABASE_URL` of the service to see the error, and repair the database.
        3. If their consumers work, check the pool and the privileges of the store that you pass to `metrics.New`.
      runbook_url: https://github.com/watermill-idempotency/idempotency/blob/main/docs/alerts.md#idempotencydatabasedown
