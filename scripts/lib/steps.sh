# shellcheck shell=bash
# Shared by scripts/test and scripts/lint: runs steps, records their results and prints a summary.
#
# The calling script sets `invocation`, its command line without a step name, and `only`, the
# selected step or an empty string.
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

is_selected() { [ -z "$only" ] || [ "$only" = "$1" ]; }

# step NAME COMMAND..: runs the command and records its result. A failure doesn't end the script.
# Never call this inside a condition: bash would then ignore failures within the command.
step() {
    local name="$1" began=$SECONDS status
    shift
    say "$name ($(date +%T))"
    rm -f "$SCRATCH/skipped"
    set +e
    (
        set -e
        "$@"
    )
    status=$?
    set -e
    record seconds "$((SECONDS - began)) $name${tier:+ ($tier)}"
    if [ -e "$SCRATCH/skipped" ]; then
        record skipped "$name: $(cat "$SCRATCH/skipped")"
    elif [ $status = 0 ]; then
        echo "ok: $name ($((SECONDS - began)) s)"
        record passed "$name ($((SECONDS - began)) s)"
    else
        echo "FAILED: $name ($((SECONDS - began)) s)"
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

# Prints all results, failures last. Fails if a step failed.
summarize() {
    is_summarized=true
    say "summary ($(date +%T), after $((SECONDS / 60)) min $((SECONDS % 60)) s)"
    if [ "$(results seconds | wc -l)" -gt 10 ]; then
        echo "The ten slowest steps:"
        results seconds | sort -rn | sed -n '1,10s/ / s  /p' | sed 's/^/  /'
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
