#!/usr/bin/env bash
# Usage: api.sh COMMIT...
# Fails if the checkout lacks a package or an exported name that one of these commits had, or if a name has another type.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
checkout=$PWD old=$(mktemp -d) failed=0
trap 'rm -rf "$old"' EXIT
export GOWORK=off

# apidiff prints only changes and errors, because any output fails the check.
apidiff() {
	{ go run golang.org/x/exp/cmd/apidiff@v0.0.0-20261211212107-2c960c75c82f -m "$@" 2>&1 || echo "apidiff failed"; } |
		sed '/^Ignoring internal package/d; /^go: downloading /d'
}

for commit; do
	mkdir "$old/$commit"
	git -C "$checkout" archive "$commit" | tar -x -C "$old/$commit"
	cd "$old/$commit"
	for file in go.mod */go.mod; do
		module=$(dirname "$file")
		case $module in examples | integration) continue ;; esac # never released
		name=$(sed -n 's/^module //p' "$file")
		changes=$(cd "$module" && apidiff -w "$old/api" "$name")
		changes+=$(cd "$checkout/$module" && apidiff -incompatible "$old/api" "$name")
		if [[ $changes ]]; then
			printf '%s\nPrograms for %s of %s no longer compile; keep what they use and add the new beside it.\n' "$changes" "$name" "$commit" >&2
			failed=1
		fi
	done
done
exit $failed
