// Package swarm tests the features of the library together. A seed draws a service, its traffic, faults and a person's actions. The
// service may be as careless as real code. One set of rules then judges what is committed, and what the broker and the payment provider
// have seen.
//
//	go test ./integration/swarm                        # fixed seeds, on SQLite with simulated time
//	make test-long PARTS=many-seeds                    # new seeds, also on PostgreSQL, MariaDB, Kafka and RabbitMQ
//	make test-long PARTS=mutants MUTANTS=TestRules     # a wrong library must break each rule
//	go test ./integration/swarm -with 'handler=ordered parking= call=plain|find'
//
// A failure prints its set-up, the history of its event, and a command that replays it. A seed does not fix Go's scheduler or the
// library's jitter, so add -count to that command. The report and the whole history also stay in a file, in the folder of -failures.
//
// To see which code the seeds execute, add -coverpkg and -coverprofile.
//
// Each file has one job:
//
//   - features_test.go lists what a seed draws from.
//   - run_test.go has the phases of a run, and history_test.go records what happens outside the database.
//   - service_test.go, handler_test.go, careless_test.go, followers_test.go, messages_test.go, delays_test.go,
//     calls_test.go, final_test.go, late_test.go, unnamed_test.go and traffic_test.go are the service and its events.
//   - faults_test.go, person_test.go, pause_test.go, key_test.go, purge_calls_test.go, retired_test.go, refusals_test.go,
//     replay_test.go and batches_test.go disturb it.
//   - broker_test.go, servers_test.go, database_test.go and sqlite_test.go are its surroundings.
//   - rules_test.go, ack_test.go and timeline_test.go have the rules, excuses_test.go their exceptions, and checker_test.go
//     applies them.
//   - aims_test.go aims a few seeds at each rule.
//
// To add a feature, declare it, act on it where it belongs, and call run.use when it has had an effect. The report then shows whether it
// has met each other feature. To add a rule, also add its aim and its mutant. Give a rule an exception only if the manual admits that
// behaviour, and name the page. Let it excuse only the event that the fault has struck.
package swarm
