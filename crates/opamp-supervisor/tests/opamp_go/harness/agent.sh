#!/bin/sh
# The cheapest agent. Its configuration is shell code that sets `name`. It notes each start and reload in the file `runs`.
version=1.0.0
. "$1"
sleep 1000 &
trap 'kill $!; exec "$0" "$@"' HUP
echo "$$ $version $name" >> "$MACHINE/runs"
echo "the agent is ready"
wait
