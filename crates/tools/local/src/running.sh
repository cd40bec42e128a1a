# Ends with code 2 while nodes of the local cluster in the folder $1 run, and names their processes.
# For `make`, if `holdfast local` is not built. A file `pid` holds "PID START_TIME".
running=
for file in "$1"/n*/pid; do
	[ -f "$file" ] && read -r pid start <"$file" || continue
	# The fields after the name of the program: the state is the first, the start time the 20th.
	now=$(sed 's/.*) //' "/proc/$pid/stat" 2>/dev/null | cut -d' ' -f20)
	[ "$now" = "$start" ] || continue
	# A killed process is there until its last thread has ended, and may be for ever after that.
	cat "/proc/$pid"/task/*/stat 2>/dev/null | sed 's/.*) //' | grep -q '^[^ZX]' || continue
	running="$running $pid"
done
[ -z "$running" ] && exit 0
echo "nodes of $1 are still running; run \`kill$running\`, wait for them to exit, then retry" >&2
exit 2
