#!/usr/bin/env bash
# Corrects the JSON payloads of a handler's parked events (../guides/operate.md). It takes the
# handler's subscriber ID as its argument, and needs the CLI, jq, Perl and these variables:
#
#   is_malformed  a jq condition that matches the bad payloads
#   correction    a Perl substitution that fixes one
#
# It first appends the events to originals.json in the current directory. It prints the number of
# each event that it can't correct.
#
# Don't use jq to rewrite the payload itself. It reformats numbers and escape sequences, and versions
# before 1.7 round numbers with more than 15 digits, which can corrupt IDs.
subscriber=${1:?pass the subscriber ID}
: "${is_malformed:?}" "${correction:?}"

idempotency export "$subscriber" | tee -a originals.json |
  jq -r 'reverse[].Parked | "\(.ID) \(.Content.Correction // .Content.Payload)"' | while read -r number payload; do
    echo "$payload" | base64 -d | jq -e "$is_malformed" > /dev/null || continue
    echo "$payload" | base64 -d | perl -0777 -pe "$correction" > corrected.json
    if ! jq -e "$is_malformed | not" corrected.json > /dev/null ||
      ! idempotency correct --yes "$subscriber" "+$number" corrected.json; then
      echo "number $number was not corrected"
    fi
  done
