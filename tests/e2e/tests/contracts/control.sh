#!/bin/bash
# The commands `store` and `machine` of the contracts. Sends its name and arguments to the harness, and prints the answer.
set -eu

exec 3<>"/dev/tcp/127.0.0.1/$CONTROL_PORT"
printf '%s\t' "${0##*/}" "$@" >&3
echo >&3

read -r result <&3
if [ "$result" != ok ]; then
    echo "${0##*/}: $result" >&2
    cat <&3 >&2
    exit 1
fi
cat <&3
