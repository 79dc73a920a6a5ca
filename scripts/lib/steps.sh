# shellcheck shell=bash
# Shared by scripts/test and scripts/lint: runs steps, records their results and prints a summary.
#
# The calling script sets `invocation`, its command line without a step name, and `only`, the
# selected step or an empty string. Its remaining arguments are those after `invocation`.
# shellcheck disable=SC2154

export CARGO_TERM_COLOR="${CARGO_TERM_COLOR:-never}"

# The summary only names further failures. Their details are in the output above it.
DETAILED_FAILURES_MAX=5

SCRATCH="$(mktemp -d)"
# One line for each result: the verdict, a tab and the text. It is a file because steps run in
# subshells. .ci/run gives each stage a file $SCRATCH/STAGE.results, which its own summary includes.
RESULTS="${STEP_RESULTS:-$SCRATCH/results}"
touch "$RESULTS"
unset STEP_RESULTS

command_line="$invocation${*:+ $*}"
is_summarized=false
clean_up() {
    end_jobs
    if ! $is_summarized; then
        record failed "$command_line ended early"
        record repeat "$command_line"
        summarize || true
    fi
    rm -rf "$SCRATCH"
}

# at_exit COMMAND: a signal runs the command too, because it could interrupt the trap for the exit.
# shellcheck disable=SC2064
at_exit() {
    trap "$1" EXIT
    trap "$1; exit 130" INT
    trap "$1; exit 143" TERM
}
at_exit clean_up

end_jobs() {
    local job
    for job in $(jobs -rp); do kill -- "-$job" 2>/dev/null || true; done
}

# Starts a command in its own process group, which `clean_up` can end as a whole. Job control also
# keeps bash from starting it with SIGINT ignored, which the programs under test would inherit.
in_background() {
    set -m
    (
        at_exit end_jobs
        "$@"
    ) </dev/null &
    set +m
}

# start_logged FILE COMMAND..: starts the command in the background with its output in the file, and
# sets `job`. With a pipe, a process that the command leaves behind would block the reader.
start_logged() {
    : >"$1"
    in_background "${@:2}" >>"$1" 2>&1
    job=$!
}

# follow_job FILE: prints the output until the job ends.
follow_job() {
    tail --lines=+1 --follow --sleep-interval=0.1 --pid="$job" "$1" &
    wait $! # Unlike a command in the foreground, this doesn't delay a signal's trap.
}

# Returns the job's exit status, and ends the processes that it has left behind.
finish_job() {
    local status=0
    wait "$job" || status=$?
    kill -- "-$job" 2>/dev/null || true
    return $status
}

record() { printf '%s\t%s\n' "$1" "$2" >>"$RESULTS"; }

is_selected() { [[ -z "$only" || "$only" = "$1" ]]; }

# Sets `cpu` to the processor seconds of all processes that this shell has waited for, and of their
# children. A subshell starts at zero, so this function can't print them.
read_cpu() {
    local stat fields
    read -r stat <"/proc/$BASHPID/stat"
    read -r -a fields <<<"${stat##*) }"
    cpu=$(((fields[13] + fields[14]) / $(getconf CLK_TCK)))
}

# timed FILE COMMAND..: runs the command in a subshell, and writes its processor seconds to the file.
timed() (
    echo 0 >"$1" # in case it is killed
    set +e
    (
        set -e
        "${@:2}"
    )
    status=$?
    read_cpu
    echo "$cpu" >"$1"
    exit "$status"
)

# step NAME COMMAND..: runs the command and records its result. A failure doesn't end the script.
# Never call this inside a condition: bash would then ignore failures within the command.
step() {
    local name="$1" began=$SECONDS job status=0 cpu took
    shift
    say "$name ($(date +%T))"
    rm -f "$SCRATCH/skipped"
    start_logged "$SCRATCH/output" timed "$SCRATCH/cpu" "$@"
    follow_job "$SCRATCH/output"
    finish_job || status=$?
    cpu="$(cat "$SCRATCH/cpu")"
    took="$((SECONDS - began)) s, CPU $cpu s"
    record cpu "$cpu $name${tier:+ ($tier)}"
    if [ -e "$SCRATCH/skipped" ]; then
        record skipped "$name: $(cat "$SCRATCH/skipped")"
    elif [ "$status" = 0 ]; then
        echo "ok: $name ($took)"
        record passed "$name ($took)"
    else
        echo "FAILED: $name ($took)"
        record failed "$name"
        record repeat "$invocation $name"
        record_details "$name" "$(machine_load)" "$SCRATCH/output"
    fi
}

# record_details FAILURE LOAD OUTPUT_FILE [TEST]: keeps the error and the end of each log for the
# summary, because CI keeps only the end of its output.
record_details() {
    {
        printf '\n%s\n' "-- $1 failed $2"
        python3 "$ROOT/scripts/python/failure_excerpt.py" "${@:3}" | sed 's/^/   /'
    } | sed 's/^/detail\t/' >>"$RESULTS"
}

# Prints the time, and how busy the machine has just been.
machine_load() {
    local averages resource shares
    read -r -a averages </proc/loadavg
    printf 'at %s. Load average of 1 and 5 minutes: %s and %s, on %s cores.' \
        "$(date +%T)" "${averages[0]}" "${averages[1]}" "$(nproc)"
    for resource in cpu io memory; do
        # Not every kernel measures this.
        shares="$(sed -n 's/^some avg10=\([0-9]*\).* avg60=\([0-9]*\).*/\1 and \2/p' \
            "/proc/pressure/$resource" 2>/dev/null)" || continue
        printf ' Pressure on %s in the last 10 and 60 s: %s %%.' "$resource" "$shares"
    done
}

# Like `step`, unless the command line selects another step.
selectable_step() {
    if is_selected "$1"; then step "$@"; fi
}

# skip REASON: ends a step that can't run on this machine. That is not a failure.
skip() {
    echo "SKIPPED: $1"
    echo "$1" >"$SCRATCH/skipped"
    exit 0
}

results() {
    cat "$RESULTS" "$SCRATCH"/*.results 2>/dev/null | LC_ALL=C sed -n "s/^$1\t//p" || true
}

distinct_results() { results "$1" | awk '!seen[$0]++'; }

minutes() { echo "$(($1 / 60)) min $(($1 % 60)) s"; }

# Prints all results, failures last. Fails if a step failed.
summarize() {
    is_summarized=true
    read_cpu
    say "summary ($(date +%T), after $(minutes $SECONDS), CPU $(minutes "$cpu"))"
    if [ "$(results cpu | wc -l)" -gt 10 ]; then
        echo "The ten steps with the most processor time:"
        results cpu | sort -rn | sed -n '1,10s/ / s  /p' | sed 's/^/  /'
    fi
    results stage | sed 's/^/stage    /'
    results passed | sed 's/^/passed   /'
    results detail | awk -v max=$DETAILED_FAILURES_MAX '/^-- / { count++ } count <= max'
    [ -z "$(results detail)" ] || echo
    results skipped | sed 's/^/SKIPPED  /'
    distinct_results failed | sed 's/^/FAILED   /'
    if [ -n "$(results tests)" ]; then
        echo "$(($(results tests | paste -sd +))) passed, $(distinct_results failed | wc -l) failed"
    fi
    if [ -z "$(results failed)" ]; then
        printf '\nNothing failed.\n'
        return
    fi
    [ -z "$(results repeat)" ] || printf '\nTo repeat what failed:\n'
    distinct_results repeat | sed 's/^/  /'
    return 1
}
