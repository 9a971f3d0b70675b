# Shared by start.sh and stop.sh.
# shellcheck shell=bash disable=SC2034

all=(rabbitmq kafka nats postgres postgres18 mariadb redis) # the slowest first: they start while the others do
optional=(mysql mysql84 mysql80 postgres13 rabbitmq42 rabbitmq313 kafka1 kafka2 kafka3) # these run only if they are named

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd -P)
state=${IDEMPOTENCY_SERVICES_DIR:-$(dirname "$(dirname "$here")")/.services}
[[ $state == /* ]] || state=$PWD/$state

die() {
	echo "$(basename "$0"): $*" >&2
	exit 1
}

# read_names NAME... sets the array names to the given servers, or to all.
read_names() {
	local name
	for name in "$@"; do
		[[ " ${all[*]} ${optional[*]} " == *" $name "* ]] || die "unknown server $name; use ${all[*]} ${optional[*]}"
	done
	names=("$@")
	[ $# != 0 ] || names=("${all[@]}")
}

# open_state lets one script at a time use the folder. Servers must not inherit file descriptor 9.
open_state() {
	mkdir -p "$state"
	if command -v flock >/dev/null; then # not on macOS
		exec 9>"$state/lock"
		flock -n 9 || {
			echo 'waiting for another start.sh or stop.sh'
			flock -w 600 9 || die "$state/lock is still held after 10 minutes; end the process that holds it"
		}
	fi
	data=$(readlink -f "$state/data")
	kind=$(cat "$state/kind" 2>/dev/null) || kind=''
}

compose() {
	docker compose -p "watermill-idempotency-$(cksum <<<"$state" | cut -d' ' -f1)" -f "$here/compose.yml" "$@"
}
