# This file has what the other scripts share. All that "make test" runs must work on macOS, which has bash 3.2, BSD tools and no /proc.
# shellcheck shell=bash disable=SC2034

# Older versions of bash take an empty array for an unset variable.
[ "${BASH_VERSINFO[0]}" -ge 5 ] || set +u

all=(rabbitmq kafka nats postgres postgres18 mariadb redis) # the slowest first: they start while the others do
optional=(mysql mysql84 mysql80 postgres13 rabbitmq42 rabbitmq313 kafka1 kafka2 kafka3) # these run only if they are named
all_programs=(browser prometheus jq faketime pg_format postgres-tools mysql-tools kafka-tools) # tests start these themselves

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd -P)
state=${IDEMPOTENCY_SERVICES_DIR:-$(dirname "$(dirname "$here")")/.services}
[[ $state == /* ]] || state=$PWD/$state

die() {
	echo "$(basename "$0"): $*" >&2
	exit 1
}

# read_names NAME... sets the array names to the given servers, and the array programs to the given programs. The default is all.
read_names() {
	local name
	names=() programs=()
	[ $# != 0 ] || set -- "${all[@]}" "${all_programs[@]}"
	for name in "$@"; do
		if [[ " ${all_programs[*]} " == *" $name "* ]]; then
			programs+=("$name")
		elif [[ " ${all[*]} ${optional[*]} " == *" $name "* ]]; then
			names+=("$name")
		else
			die "unknown server $name; use ${all[*]} ${optional[*]} ${all_programs[*]}"
		fi
	done
}

# open_state lets one script at a time use the folder. Servers must not inherit file descriptor 9.
open_state() {
	mkdir -p "$state"
	exec 9>"$state/lock"
	if command -v flock >/dev/null; then # not on macOS
		flock -n 9 || {
			echo 'waiting for another start.sh or stop.sh' >&2 # The script with.sh evaluates the output.
			flock -w 600 9 || die "$state/lock is still held after 10 minutes; end the process that holds it"
		}
	fi
	data=$(cd "$state" && pwd -P)/data
	[ ! -d "$data" ] || data=$(cd "$data" && pwd -P)
}

port_of() { cat "$data/$1/port"; }

# way_of NAME prints how a server last started: "docker", "native", or the folder of PostgreSQL's programs. It fails if the server has
# never started, so a failed try does not decide the next.
way_of() { cat "$data/$1/way" 2>/dev/null; }

# address_of NAME prints the commands that set the variables of a server.
address_of() {
	local port
	port=$(port_of "$1")
	case $1 in
	postgres | postgres13) echo "export IDEMPOTENCY_POSTGRES_URL='postgres://idempotency:idempotency@127.0.0.1:$port/postgres?sslmode=disable'" ;;
	postgres18) echo "export IDEMPOTENCY_POSTGRES18_URL='postgres://idempotency:idempotency@127.0.0.1:$port/postgres?sslmode=disable'" ;;
	mariadb | mysql*) echo "export IDEMPOTENCY_MYSQL_URL='idempotency:idempotency@tcp(127.0.0.1:$port)/idempotency'" ;;
	rabbitmq*) echo "export IDEMPOTENCY_AMQP_URL='amqp://guest:guest@127.0.0.1:$port/'" ;;
	kafka)
		echo "export IDEMPOTENCY_KAFKA_BROKERS='127.0.0.1:$port'"
		echo "export IDEMPOTENCY_KAFKA_LOGIN_BROKERS='127.0.0.2:$((port + 2))'"
		;;
	kafka3) echo "export IDEMPOTENCY_KAFKA_BROKERS='127.0.0.1:$(port_of kafka1),127.0.0.1:$(port_of kafka2),127.0.0.1:$port'" ;;
	nats) echo "export IDEMPOTENCY_NATS_URL='nats://127.0.0.1:$port'" ;;
	redis) echo "export IDEMPOTENCY_REDIS_URL='redis://127.0.0.1:$port'" ;;
	esac
	[[ $1-$(way_of "$1") != mysql*-native ]] || echo "export IDEMPOTENCY_MYSQLD='$(readlink "/proc/$(cat "$data/$1/pid")/exe")'" # to start more
}

compose() {
	docker compose -p "watermill-idempotency-$(cksum <<<"$state" | cut -d' ' -f1)" -f "$here/compose.yml" "$@"
}
