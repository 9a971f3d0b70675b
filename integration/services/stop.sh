#!/usr/bin/env bash
# Stops the servers that start.sh started:
#
#	integration/services/stop.sh [--kill | --purge] [SERVER...]
#
# Without a name it stops all. --kill sends SIGKILL, --purge deletes the data as well.
set -euo pipefail

# shellcheck source=SCRIPTDIR/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

mode=stop
case ${1:-} in
--kill | --purge)
	mode=${1#--}
	shift
	;;
esac
[ $# != 0 ] || set -- "${all[@]}" "${optional[@]}"
read_names "$@"
[ -e "$state/kind" ] || exit 0
open_state

# pid_of NAME prints the process ID of a running server. After a crash, another process may have the number, so it must
# work in the server's folder.
pid_of() {
	local pid
	pid=$(head -qn 1 "$data/$1/pid" "$data/$1/cluster/postmaster.pid" 2>/dev/null || true)
	[ -n "$pid" ] && [[ $(readlink "/proc/$pid/cwd")/ == "$data/$1/"* ]] && echo "$pid"
}

# stop_process NAME returns when the process has ended.
stop_process() {
	local pid i
	if pid=$(pid_of "$1"); then
		echo "stopping $1"
		case $mode-$1 in
		stop-postgres*) kill -INT "$pid" ;; # closes the sessions, where TERM waits for them
		stop-*) kill -TERM "$pid" ;;
		*) kill -KILL "$pid" ;;
		esac
		for ((i = 0; i < 600; i++)); do
			[ -d "/proc/$pid" ] || break
			sleep 0.05
		done
		[ ! -d "/proc/$pid" ] || die "$1 is still running after 30 seconds; use --kill"
	fi
	# RabbitMQ leaves a process behind, and so does a server that was killed.
	pid=$(find /proc/[0-9]*/cwd \( -lname "$data/$1" -o -lname "$data/$1/*" \) -printf '%h ' 2>/dev/null | tr -dc '0-9 ') || true
	# shellcheck disable=SC2086
	[ -z "$pid" ] || kill -KILL $pid 2>/dev/null || true
}

if [ "$kind" = docker ]; then
	case $mode in
	purge) compose down --volumes "${names[@]}" ;;
	*) compose "$mode" "${names[@]}" ;;
	esac
else
	for name in "${names[@]}"; do
		stop_process "$name"
	done
fi

if [ "$mode" = purge ]; then
	for name in "${names[@]}"; do
		rm -rf "${data:?}/$name"
	done
	if rmdir "$data" 2>/dev/null; then # no server is left
		rm -f "$state"/{data,env,kind,lock}
		rmdir --ignore-fail-on-non-empty "$state"
	fi
fi
