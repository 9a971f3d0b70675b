# Written by metrics/gen.
groups:
- name: idempotency
  rules:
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
  - alert: IdempotencyQuiet
    expr: |-
      last_over_time(subscriber:idempotency_finished:was_busy[1d]) == 1
      unless max_over_time(subscriber:idempotency_finished:increase5m[5m]) > 0
      unless on (job, subscriber) subscriber:idempotency_quiet:expected
    for: 2m
    labels:
      severity: warning
    annotations:
      summary: "{{ $labels.job }}: {{ $labels.subscriber }} was busy, and has stopped finishing events"
      description: |-
        The handler has neither processed an event nor skipped a duplicate for 12 minutes. Before that, it finished at least 10 events per 5 minutes for about an hour, on all instances together.

        Affected: Unless the producer is only idle, events wait at the broker or are held or parked. The alert ends with the next finished event, or after a day.

        1. If another alert fires for this service, resolve that first. Check that the service runs, and that Prometheus can scrape it.
        2. Look at the lag of the consumer group, or the length of the queue. If events wait there, search the log of the service for errors of the broker and for `messages wait for`.
        3. If no events wait, check the producer, and that the handler reads the right topic.
        4. If the handler was renamed, give it its old subscriber ID, or old events count as new. If it was removed, silence the alert for a day.
        5. If the handler stops regularly, see "Exempt a handler that stops at night" in the manual.
      runbook_url: https://github.com/watermill-idempotency/idempotency/blob/main/docs/alerts.md#idempotencyquiet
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
        The handler failed on all its attempts, or the message has no valid event ID. No redelivery has succeeded within 2 minutes.

        Affected: The event has had no effect and is in the dead-letter queue. If you have no dead-letter queue, the broker redelivers the event until it succeeds.

        1. Open the operator page, which lists the events that failed and their errors. You can also search the log of the service for `event failed`.
        2. Fix the cause.
        3. Move the message from the dead-letter queue back to its topic. See "Replay dead letters" in the manual. The alert ends after 15 minutes, even if the message is still there.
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
        Five events have failed within 15 minutes, and the handler has parked more than a tenth of its events in the last 4 minutes. The usual cause is a bad deploy. Errors that are marked as `Unavailable` do not count.

        Affected: These events have had no effect, and more may wait at the broker. None of them is lost. The alert lasts until they are processed or discarded.

        1. Open the operator page, which groups parked events by their error.
        2. If a deploy caused the error, roll it back or deploy a fix. The service retries parked events when it starts. For those that wait for a person, run `idempotency retry-all SUBSCRIBER`.
        3. If the payload is wrong, let the handler tolerate it, or run `idempotency correct SUBSCRIBER ID FILE`. Do not publish the event again with a new event ID, because all other handlers would process it twice.
        4. If another service is down, repair it. Let the handler mark such errors as `Unavailable`, so that a short outage calls nobody.
      runbook_url: https://github.com/watermill-idempotency/idempotency/blob/main/docs/alerts.md#idempotencyparkedmany
  - alert: IdempotencyParkedLong
    expr: |-
      time() - min by (cluster, namespace, job, name) (idempotency_oldest_parked_timestamp_seconds) > 1800
    for: 0m
    labels:
      severity: warning
    annotations:
      summary: "{{ $labels.job }}: an event of {{ $labels.name }} has been parked for {{ $value | humanizeDuration }}"
      description: |-
        An event has been parked for more than 30 minutes. Its retries keep failing, another service is down, or it waits for a person.

        Affected: This event is late, and so are later events with the same ordering key. None of them is lost.

        1. Open the operator page, which groups parked events by their error.
        2. Fix the cause. Then retry the events on the page, or wait for their next retry. For the schedule of retries, see "Parking" in the manual.
        3. If the payload is wrong, let the handler tolerate it, or run `idempotency correct SUBSCRIBER ID FILE`. Do not publish the event again with a new event ID, because all other handlers would process it twice.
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
        A parked event will not be retried automatically. It has used up its retries, its error is permanent, or the middleware refused its message.

        Affected: The event waits until you retry or discard it. Later events with the same ordering key usually wait behind it.

        1. Open the operator page, which shows the error and the payload of each parked event.
        2. Fix the cause and retry the events.
        3. If the payload is wrong, let the handler tolerate it, or run `idempotency correct SUBSCRIBER ID FILE`. Do not publish the event again with a new event ID, because all other handlers would process it twice.
        4. Discard an event only if nobody needs it, because you cannot undo that.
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
        Events are parked under a subscriber ID that no running instance has used for 15 minutes. The service was stopped, its subscriber ID was changed, or it now runs without parking.

        Affected: None of these events is retried. If the handler still runs, it processes later events before them.

        1. Start the service. If its handler has another subscriber ID now, give it the one that the alert names, with `WithSubscriberIDs` or in `parking.Subscriber`.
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
        For 5 minutes, a message could not be parked. Either it is too large, or the parked events of the subscriber or of one ordering key have reached their limit.

        Affected: The message is held instead. It blocks the messages behind it at the broker, even those with other ordering keys. None of them is lost.

        1. Open the operator page. Fix the cause of the largest group of parked events, and retry that group to make room.
        2. If that takes long or a message is too large, raise `parking.WithLimit` or `parking.WithKeyLimit`, as the log says. See "Options" in the manual.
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
        A message has the event ID of a processed event, but other content. Either a producer gave one event ID to two events, or it sent the same event again with changed fields.

        Affected: The second event has had no effect, and is parked or in the dead-letter queue. The first one stays processed.

        1. Open the operator page, which shows when the first event was processed. If the second one is parked, the page also shows its message.
        2. If the second message corrects the first, do not give it a new event ID, because handlers would process the event twice. Where the first is still parked, run `idempotency correct SUBSCRIBER ID FILE`.
        3. If they are two separate events, fix the producer. Publish the second one with an event ID of its own only if no handler has processed it, because every handler will run.
        4. If they are the same, nothing is missing. Pass the fields that change to `WithIgnoredFields`, so that such messages count as duplicates.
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
        An instance has been working on one event for more than 5 minutes. The handler may hang or wait for a lock. Or the event is held, because the database or another service is down or a setting is wrong.

        Affected: This event is late, and it often blocks the events behind it. None of them is lost.

        1. Search the log of the service for `messages wait for`. The line names the cause. For the fix, see "Log lines" in the manual.
        2. If messages wait for their handler, look for a database session that blocks the handler, and end it. See "Find a lock" in the manual.
        3. If the handler hangs elsewhere, add Watermill's `middleware.Timeout`, and pass `msg.Context()` to the calls of the handler. The event then fails instead of hanging. A restart alone ends this alert only for 5 minutes.
        4. If you cannot wait for a deploy, run `idempotency skip SUBSCRIBER ID` with the event ID from the log. Restart the service when the command asks for it. This handler then does not process the event.
        5. If the handler is meant to take so long, raise the limit of this alert.
      runbook_url: https://github.com/watermill-idempotency/idempotency/blob/main/docs/alerts.md#idempotencywaiting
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
        For 15 minutes, events have kept going back to the broker unprocessed. Either the broker stops waiting for the ack, or the consumer nacks them.

        Affected: The events of this subscriber and topic make no progress. None of them is lost.

        1. Search the log of the service for `messages wait for` and `goes back to the broker`. The lines name the cause.
        2. If the log has `handler takes longer than the broker waits for the ack`, raise the setting that the line names.
      runbook_url: https://github.com/watermill-idempotency/idempotency/blob/main/docs/alerts.md#idempotencyreturned
  - alert: IdempotencyUnpublished
    expr: |-
      time() - min by (cluster, namespace, job, subscriber) (idempotency_oldest_unpublished_timestamp_seconds) > 1800
    for: 0m
    labels:
      severity: critical
    annotations:
      summary: "{{ $labels.job }}: messages that {{ $labels.subscriber }} returned have been unpublished for {{ $value | humanizeDuration }}"
      description: |-
        A handler succeeded more than 30 minutes ago, but the messages that it returned are still not published.

        Affected: The services that read these messages get them late. No message is lost, because the database stores them.

        1. Open the operator page, which lists the messages. Search the log of the service for `messages wait for a publisher` and `left behind`.
        2. If the broker was down, repair it. The middleware tries to publish the messages each minute, but only after the handler has received an event since the service started.
        3. If the broker refuses the messages, for example because they are too large, raise its limit and restart the service.
        4. If the handler was removed, start it again, because only that handler publishes its messages.
        5. Discard messages on the page only if nobody needs them.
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
        A message has been in the outbox for more than 5 minutes. The broker is down or refuses the message, or `Forward` does not run or cannot keep up.

        Affected: The services that read this message get it late, and later messages wait behind it. None of them is lost.

        1. Open the operator page or run `idempotency outbox NAME` to see the first message. Search the log of the service for `outbox cannot`.
        2. If the broker is down, repair it. The outbox then continues by itself. Do not publish its messages by hand, because they would arrive twice.
        3. If the broker refuses the message, for example because it is too large, raise its limit. If nobody needs the message, run `idempotency discard-outbox NAME NUMBER`. You cannot undo that.
        4. If the log has no such line, check that an instance runs `Forward` on this outbox. If that is too slow, set `outbox.WithKey`. See "Outbox" in the manual.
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
        For 5 minutes, the database role of the service has been allowed to insert into an outbox, but not to read it.

        Affected: `Forward` cannot publish with this role, and the metrics cannot show how many messages wait. None of them is lost.

        1. Grant `select` on the table to the role. The outbox then continues by itself. See "Privileges" in the manual.
      runbook_url: https://github.com/watermill-idempotency/idempotency/blob/main/docs/alerts.md#idempotencyoutboxunreadable
  - alert: IdempotencyUncertainCall
    expr: |-
      max by (cluster, namespace, job) (idempotency_uncertain_calls) > 0
    for: 5m
    labels:
      severity: warning
    annotations:
      summary: "{{ $labels.job }}: calls to other services that may have been executed: {{ $value }}"
      description: |-
        A call to another service got no answer, so it may have been executed. The middleware does not repeat it, because that could charge a customer twice.

        Affected: The events that need the answers of these calls are not processed. They are parked or in the dead-letter queue.

        1. Open the operator page, which lists the calls.
        2. Look up each call at the other service, and enter on the page what you find. See "Settle uncertain calls" in the manual.
        3. If the event is parked, retry it. Otherwise, move it from the dead-letter queue back to its topic. See "Replay dead letters" in the manual.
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
    for: 0m
    labels:
      severity: warning
    annotations:
      summary: "{{ $labels.job }}: old claims of {{ $labels.subscriber }} should have been deleted {{ $value | humanizeDuration }} ago"
      description: |-
        Each instance should delete old claims once an hour. This subscriber has claims that are older than the retention, and that backlog has not shrunk in 3 hours.

        Affected: No event is affected, but the table of claims keeps growing.

        1. Search the log of the service for `purge failed`. The line says why the database refuses to delete them.
        2. If the log has `purge is still deleting`, the database deletes claims too slowly, so check its load. With `shards`, the field `err` names the database that is slow or does not answer.
        3. Check that `WithRetention` is set, and that you pass the same retention to `metrics.New`.
        4. If the subscriber no longer runs, delete its claims with `store.Purge`. See "Delete old claims" in the manual.
        5. If `IdempotencyUnpublished` fires for this subscriber, resolve that first. The claim of an event is not deleted while the event has unpublished messages.
      runbook_url: https://github.com/watermill-idempotency/idempotency/blob/main/docs/alerts.md#idempotencynotpurged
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
        A duplicate arrived when more than half of the retention had passed since the event was processed. The retention may be too short.

        Affected: No event is affected yet, because the duplicate was skipped. A duplicate that arrives after the retention finds no claim, so it is processed again.

        1. If somebody replays old events, stop the replay.
        2. Raise the retention in `WithRetention` and in `metrics.New`. See "Delete old claims" in the manual.
        3. Continue the replay. Leave out events that are older than the old retention, because their claims are gone.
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
        The library has logged a mistake in the setup of the service, such as a write that misses the event's transaction.

        Affected: The service may seem to work. Depending on the mistake, an event can take effect twice, out of order or not at all.

        1. Search the log for the text in the label `mistake`. Begin at the start of the instance, because most of these lines are logged only once.
        2. Change what the line says, and deploy. See "Troubleshooting" in the manual. The alert ends 15 minutes after the last instance with the mistake has stopped.
        3. If a handler writes outside of its transaction on purpose, name it in `WithUnprotectedWrites`. If another setup is intended, silence the alert for that value of `mistake`.
      runbook_url: https://github.com/watermill-idempotency/idempotency/blob/main/docs/alerts.md#idempotencywiringmistake
  - alert: IdempotencyDatabaseDown
    expr: |-
      min by (cluster, namespace, job) (idempotency_store_up) < 1
    for: 2m
    labels:
      severity: critical
    annotations:
      summary: "{{ $labels.job }}: the database does not answer"
      description: |-
        For 2 minutes, at least one instance has been unable to read its metrics from the database. The database returns an error, or does not answer within 5 seconds.

        Affected: All events of this service may be held or wait at the broker. None of them is lost, and the consumers continue when the database is back.

        1. Run `idempotency status` with the `DATABASE_URL` of the service. It prints the error.
        2. Repair the database. There is nothing to repair in the service.
        3. If the consumers work, only the metrics are affected. Check the pool of the store that you pass to `metrics.New`, and the privileges of its database role.
      runbook_url: https://github.com/watermill-idempotency/idempotency/blob/main/docs/alerts.md#idempotencydatabasedown
