// Package kills has a folder for each test that kills a service while events flow. Package killtest is their rig, and explains the
// flags -kills and -seed.
//
//	make test-all PARTS=kills+chaos
//
// The folders need PostgreSQL and MariaDB with their programs, faketime, Kafka and RabbitMQ. The
// tests in chaos kill both brokers, and a long run of order kills Kafka. So the servers must be in
// their own IDEMPOTENCY_SERVICES_DIR, and the packages must take turns with -p 1.
package kills
