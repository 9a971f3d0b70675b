create table label (id serial, order_id text constraint readable check (order_id like 'O-%'));
create table payment (id text primary key, status text, charge text);
create table page_views (page text primary key, n bigint);
create table message (uuid text primary key, order_id text);
create table outside (kind text, subject text);

-- This view has a row for each effect of the service. A redelivery may repeat a span or a dead letter, so those count once.
create view effect (kind, subject) as
	select 'label', order_id from label
	union all select 'message', order_id from message
	union all select 'payment', id from payment
	union all select 'view', page from page_views, generate_series(1, n)
	union all select kind, subject from outside where kind not in ('span', 'dead letter')
	union all select distinct kind, subject from outside where kind in ('span', 'dead letter');
