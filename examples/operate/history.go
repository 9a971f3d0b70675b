package main

// history fills the library's tables with two weeks of made-up activity, so that the web UI has
// something to show. A real service should never write to these tables directly.
const history = dailyTraffic + lastMails + unpublishedMessages + paymentCalls + failedEvents + orderingKeys

// dailyTraffic gives each handler its claims. It steps back through two weeks in 5,000 intervals of
// 241.6 seconds, and keeps between 10% and 100% of the steps, following a cosine with a period of
// one day. Multiplying by a prime scatters the steps that are kept.
//
// The last line leaves two gaps: the search handler's outage four to six days ago, and the mail
// handler's last two hours, which [lastMails] covers.
const dailyTraffic = `
insert into idempotency_claim (subscriber_id, event_id, claimed_at, topic)
	with recursive n (i) as (select 1 union all select i + 1 from n where i < 5000)
	select name, 'order-placed/H-' || i, strftime('%Y-%m-%dT%H:%M:%fZ', 'now', (-i * 241.6) || ' seconds'), 'orders'
	from n, (select 'billing.capture-payment' as name union all select 'search.update-order' ` +
	`union all select 'shipping.create-label' union all select 'mail.send-receipt')
	where abs(i * 7919 % 100) < 55 - 45 * cos((strftime('%s', 'now') - i * 241.6) % 86400 / 86400 * 6.283)
		and not (name = 'search.update-order' and i between 1500 and 2125) ` +
	`and not (name = 'mail.send-receipt' and i < 34);
`

// lastMails gives the mail handler a claim every 20 seconds until half an hour ago, so that it was
// busy right before it stopped.
const lastMails = `
insert into idempotency_claim (subscriber_id, event_id, claimed_at, topic)
	with recursive n (i) as (select 96 union all select i + 1 from n where i < 400)
	select 'mail.send-receipt', 'order-paid/H-' || i, ` +
	`strftime('%Y-%m-%dT%H:%M:%fZ', 'now', (-i * 20) || ' seconds'), 'orders' from n;
`

// unpublishedMessages adds two shipping events whose returned messages are still waiting for the
// broker.
const unpublishedMessages = `
insert into idempotency_claim (subscriber_id, event_id, claimed_at, topic) values
	('shipping.create-label', 'order-placed/O-48213', ` +
	`strftime('%Y-%m-%dT%H:%M:%fZ', 'now', '-47 minutes'), 'orders'),
	('shipping.create-label', 'order-placed/O-48217', ` +
	`strftime('%Y-%m-%dT%H:%M:%fZ', 'now', '-44 minutes'), 'orders');
insert into idempotency_produced_message values
	('shipping.create-label', 'order-placed/O-48213', 1, '2f1c7a1e-6f0b-4a55-9d3e-0f5c1c1f2a01', ` +
	`'{"text":{"event_id":"label-created/O-48213"}}', '{"order": "O-48213", "label": "JD014600006"}'),
	('shipping.create-label', 'order-placed/O-48213', 2, '8b0f2c55-19c4-4f0e-8a0e-6a8f5d1b7c02', ` +
	`'{"text":{"event_id":"parcel-booked/O-48213"}}', '{"order": "O-48213"}'),
	('shipping.create-label', 'order-placed/O-48217', 1, 'c3a9d6b4-52d1-4c3b-b1f7-7e2a9c4d0e03', ` +
	`'{"text":{"event_id":"label-created/O-48217"}}', '{"order": "O-48217", "label": "JD014600007"}');
`

// paymentCalls adds one call that succeeded and one that got no response.
const paymentCalls = `
insert into idempotency_call (name, key, request, answer, begun_at, holder, held_until) values
	('payment.capture', 'O-48101', '{"order":"O-48101","amount":"35.00","currency":"EUR"}', ` +
	`'{"charge_id":"ch_7QX2","status":"captured"}', strftime('%Y-%m-%dT%H:%M:%fZ', 'now', '-3 hours'), '', ''),
	('payment.capture', 'O-48102', '{"order":"O-48102","amount":"129.00","currency":"EUR"}', null, ` +
	`strftime('%Y-%m-%dT%H:%M:%fZ', 'now', '-2 hours'), '', '');
`

// failedEvents adds the event that needs the missing response, and an order that the search handler
// failed on.
const failedEvents = `
insert into idempotency_failure (subscriber_id, event_id, topic, outcome, error, failed_at) values
	('billing.capture-payment', 'order-placed/O-48102', 'orders', 'refused', ` +
	`'call "payment.capture/O-48102": the call may have been executed: connection reset by peer', ` +
	`strftime('%Y-%m-%dT%H:%M:%fZ', 'now', '-2 hours')),
	('search.update-order', 'order-placed/O-48209', 'orders', 'failed', ` +
	`'index order O-48209: the index is read-only', strftime('%Y-%m-%dT%H:%M:%fZ', 'now', '-51 minutes'));
`

// orderingKeys puts the troubled events and their calls in their orders' histories.
const orderingKeys = `
update idempotency_claim set ordering_key = cast(substr(event_id, -7) as blob) where event_id like '%/O-%';
update idempotency_failure set ordering_key = cast(substr(event_id, -7) as blob);
update idempotency_call set ordering_key = cast(key as blob), ` +
	`subscriber_id = 'billing.capture-payment', event_id = 'order-placed/' || key;
`
