# shellcheck shell=bash
# Shared by scripts/test and scripts/lint: runs steps, records their results and prints a summary.
#
# The calling script sets `invocation`, its command line without a step name, and `only`, the
# selected step or an empty string. It may set `except`, a step to leave out.
# shellcheck disable=SC2154

export CARGO_TERM_COLOR="${CARGO_TERM_COLOR:-never}"

SCRATCH="$(mktemp -d)"
# One line for each result: the verdict, a tab and the text. It is a file because steps run in
# subshells. .ci/run names the file of each stage, and joins them for its own summary.
RESULTS="${STEP_RESULTS:-$SCRATCH/results}"
touch "$RESULTS"
unset STEP_RESULTS

is_summarized=false
clean_up() {
    if ! $is_summarized; then
        record failed "$invocation ended early"
        record repeat "$invocation"
    fi
    end_jobs
    rm -rf "$SCRATCH"
}
trap clean_up EXIT

end_jobs() {
    local job
    for job in $(jobs -rp); do kill -- "-$job" 2>/dev/null || true; done
}

# Starts a command in its own process group, which `clean_up` can end as a whole. Job control also
# keeps bash from starting it with SIGINT ignored, which the programs under test would inherit.
in_background() {
    set -m
    (
        trap end_jobs EXIT
        "$@"
    ) </dev/null &
    set +m
}

record() { printf '%s\t%s\n' "$1" "$2" >>"$RESULTS"; }

is_selected() { [[ (-z "$only" || "$only" = "$1") && "${except:-}" != "$1" ]]; }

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
    local name="$1" began=$SECONDS status cpu took
    shift
    say "$name ($(date +%T))"
    rm -f "$SCRATCH/skipped"
    set +e
    timed "$SCRATCH/cpu" "$@"
    status=$?
    set -e
    cpu="$(cat "$SCRATCH/cpu")"
    took="$((SECONDS - began)) s, CPU $cpu s"
    record cpu "$cpu $name${tier:+ ($tier)}"
    if [ -e "$SCRATCH/skipped" ]; then
        record skipped "$name: $(cat "$SCRATCH/skipped")"
    elif [ $status = 0 ]; then
        echo "ok: $name ($took)"
        record passed "$name ($took)"
    else
        echo "FAILED: $name ($took)"
        record failed "$name"
        record repeat "$invocation $name"
    fi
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

results() { sed -n "s/^$1\t//p" "$RESULTS"; }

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
    results skipped | sed 's/^/SKIPPED  /'
    results failed | sed 's/^/FAILED   /'
    if [ -n "$(results tests)" ]; then
        echo "$(($(results tests | paste -sd +))) passed, $(results failed | wc -l) failed"
    fi
    if [ -z "$(results failed)" ]; then
        printf '\nNothing failed.\n'
        return
    fi
    [ -z "$(results repeat)" ] || printf '\nTo repeat what failed:\n'
    results repeat | sed 's/^/  /'
    return 1
}
