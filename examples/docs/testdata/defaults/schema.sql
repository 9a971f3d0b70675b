-- The offer looks valid if the service reads its time in the wrong zone.
create table offers as select (now() - interval '1 hour') at time zone 'Asia/Singapore' as expires_at;
create table labels (id serial primary key, order_id text, is_discounted boolean);
create table payment (id text primary key, status text, charge text);
create table outside (kind text, subject text);
create table second_schema.counted (order_id text);

-- This view has a row for each effect of the service. The cache's handler is not protected, so its repeats count once.
create view effect (kind, subject) as
	select 'label', order_id from labels
	union all select 'expired discount', order_id from labels where is_discounted
	union all select 'count', order_id from second_schema.counted
	union all select 'payment', id from payment
	union all select kind, subject from outside where kind <> 'cache cleared'
	union all select distinct kind, subject from outside where kind = 'cache cleared';

-- One insert takes long enough for GORM's default logger to print it, as any insert can on a busy machine.
alter table labels add check (case id when 1 then pg_sleep(0.25) is not null end);
