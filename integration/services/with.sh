#!/usr/bin/env bash
# Starts servers with start.sh, and runs a command that gets their addresses and no others:
#
#	integration/services/with.sh [--own] NAME... -- COMMAND...
#
# With --own, the servers are new and end with the command. Use it for other versions, and for tests that kill a server.
# Without it, a PostgreSQL that IDEMPOTENCY_POSTGRES_URL names takes the place of the server postgres.
set -euo pipefail

# shellcheck source=SCRIPTDIR/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

postgres_url=${IDEMPOTENCY_POSTGRES_URL:-}
unset IDEMPOTENCY_{POSTGRES,POSTGRES18,MYSQL,AMQP,NATS,REDIS}_URL IDEMPOTENCY_KAFKA_{,LOGIN_}BROKERS IDEMPOTENCY_MYSQLD

if [ "${1:-}" = --own ]; then
	shift
	postgres_url='' state=$state/own-$$
	export IDEMPOTENCY_SERVICES_DIR=$state
	trap '"$here/stop.sh" --purge' EXIT
fi

wanted=()
while [ "${1?with.sh: give the command after --}" != -- ]; do
	if [ "$1" = postgres ] && [ -n "$postgres_url" ]; then
		echo 'using the PostgreSQL that IDEMPOTENCY_POSTGRES_URL names'
		export IDEMPOTENCY_POSTGRES_URL=$postgres_url
	else
		wanted+=("$1")
	fi
	shift
done
shift

if [ ${#wanted[@]} != 0 ]; then
	"$here/start.sh" "${wanted[@]}"
	read_names "${wanted[@]}"
	addresses=$(open_state && for name in "${names[@]}"; do address_of "$name"; done)
	# Tests know one PostgreSQL, whatever its version.
	eval "${addresses//POSTGRES18/POSTGRES}"
fi
"$@"
