# shellcheck shell=bash
# The part of scripts/test that builds the test binaries, runs them and reports their failures.
#
# scripts/test sets `tier`, `invocation`, and from its command line `only` and `filters`.
# shellcheck disable=SC2154

# The crates that the second tier tests optimised, with their ignored tests.
SECOND_TIER_CRATES=(benches sim)
CORES="$(nproc)"
# One line for each executable that the build produced: name, whether it is a test, folder, path.
EXECUTABLES="$SCRATCH/executables"

build_first_tier() {
    cargo_json build "${TEST_FEATURES[@]}" --bins --tests --keep-going
}

# Builds only the test binary that `only` names, with the dependencies of the first tier. Cargo takes
# their features from the selected packages, and the three other packages enable all of them.
build_one_binary() {
    local package="tidelog-${only%/*}" binary="${only#*/}"
    case "$only" in
    */lib)
        cargo_json test --no-run "${TEST_FEATURES[@]}" --lib \
            --package={"$package",tidelog-{server,tests,types}}
        ;;
    server/tidelog) cargo_json test --no-run "${TEST_FEATURES[@]}" --bin tidelog ;;
    tests/smoke) cargo_json build "${TEST_FEATURES[@]}" --test smoke --bin tidelog ;;
    *) cargo_json build "${TEST_FEATURES[@]}" --test "$binary" ;;
    esac
}

# It builds only the tests that it runs. Unit tests can be selected only by `cargo test`. Both
# commands name the same packages, for the same features of the dependencies as in the first tier.
build_second_tier() {
    local packages status=0 tests=(node quorum replication clients histories allocations)
    if [[ "$tier" = full || "$only" = tests/smoke ]]; then tests+=(smoke); fi
    packages=(--package=tidelog-{server,tests,types} "${SECOND_TIER_CRATES[@]/#/--package=tidelog-}")
    cargo_optimised build "${packages[@]}" --keep-going --bin={tidelog,tidelog-sim} \
        "${tests[@]/#/--test=}" || status=$?
    cargo_optimised test "${packages[@]}" --no-run --bin disk || status=$?
    return $status
}

build_all_crates() {
    cargo_optimised build --workspace --features tidelog-server/rdkafka --bins --tests --keep-going
}

# The binaries get a folder of their own, but all intermediate files are shared with the first tier.
cargo_optimised() {
    local features=tidelog-tests/clusters
    can_mount || features+=,tidelog-tests/no-mounts
    CARGO_BUILD_BUILD_DIR="$TARGET" cargo_json "$@" --config .cargo/optimised.toml \
        --target-dir "$TARGET/optimised" "${TEST_FEATURES[@]}" --features "$features"
}

cargo_json() { cargo "$@" --message-format json-render-diagnostics; }

# Mounts in a namespace that ends with the command.
can_mount() {
    local user=(--user --map-root-user)
    if [ "$(id -u)" = 0 ]; then user=(); fi
    unshare "${user[@]}" --mount mount -t tmpfs tmpfs "$SCRATCH" 2>/dev/null
}

# list_executables BUILD: builds as much as compiles. A test binary is named after its crate's
# folder and its target, or `lib` for a library's unit tests.
list_executables() {
    local fields='"manifest_path":"\([^"]*/\([^/"]*\)\)/Cargo.toml".*"kind":\["\([a-z]*\)"\]'
    fields+='.*"name":"\([^"]*\)".*"profile":{[^}]*"test":\([a-z]*\).*"executable":"\([^"]*\)"'
    "$1" | sed -n '/"executable":"/s|.*'"$fields"'.*|\2/\3:\4\t\5\t\1\t\6|p' |
        sed 's|/lib:[^\t]*|/lib|; s|/[a-z]*:|/|' | sort -u |
        tee -a "${ALL_EXECUTABLES:-/dev/null}" >"$EXECUTABLES"
}

# executable NAME IS_TEST COLUMN: prints the folder (column 3) or the path (4) of an executable.
executable() {
    awk -F '\t' -v name="$1" -v is_test="$2" -v column="$3" \
        '$1 == name && $2 == is_test { print $column }' "$EXECUTABLES"
}

is_end_to_end() { [[ "$1" = tests/* && "$1" != tests/tidy ]]; }

is_second_tier_crate() { [[ " ${SECOND_TIER_CRATES[*]} " = *" ${1%/*} "* ]]; }

# Prints the names of the test binaries that were built.
test_binaries() { awk -F '\t' '$2 == "true" { print $1 }' "$EXECUTABLES"; }

# Makes end-to-end tests run NODE_BINARY, or this build's binary. Fails if that didn't compile.
use_built_binary() {
    TIDELOG_BIN="${NODE_BINARY:-$(executable server/tidelog false 4)}"
    [ -n "$TIDELOG_BIN" ] && export TIDELOG_BIN
}

# run_binaries NAME..: runs all tests of these binaries, one binary after the other.
run_binaries() {
    local name
    for name in "$@"; do run_isolated "$name" "$CORES" "${filters[@]}"; done
}

# run_end_to_end PATTERN NAME..: runs the tests of these binaries whose names match the pattern and
# not `excluded`. Each test waits for its share of the machine: see tests/harness/machine.rs.
run_end_to_end() {
    local pattern="$1" threads=$((2 * CORES)) name tests
    shift
    # These tests mostly wait for processes, unless those are unoptimised.
    if [ "$tier" = quick ]; then threads="$CORES"; fi
    for name in "$@"; do
        mapfile -t tests < <(matching_tests "$pattern" "$name")
        [ ${#tests[@]} = 0 ] || run_isolated "$name" "$threads" --exact "${tests[@]}"
    done
    check_selection "$pattern" "$@"
}

# matching_tests PATTERN NAME: prints the tests that this tier runs, and that all filters select.
matching_tests() {
    local binary ignored=""
    binary="$(executable "$2" true 4)"
    [ -n "$binary" ] || return 0
    if [ "$tier" != full ]; then ignored="$("$binary" --list --format terse --ignored)"; fi
    "$binary" --list --format terse "${filters[@]}" | grep -vxF "$ignored" | sed 's/: test$//' |
        grep -E "$1" | grep -vE "${excluded:-^$}" || true
}

# check_selection PATTERN NAME..: fails for a binary that wasn't built or doesn't start, and for a
# filter or a pattern that selects nothing.
check_selection() {
    local pattern="$1" name filter names=""
    for name in "${@:2}"; do
        if [ -z "$(executable "$name" true 4)" ]; then
            fail_binary "$name" "was not built"
        elif ! "$(executable "$name" true 4)" --list >"$SCRATCH/list" 2>&1; then
            fail_binary "$name" "can't list its tests"
            record_details "$name" "$(machine_load)" "$SCRATCH/list"
        fi
        names+="$(matching_tests "$pattern" "$name")"
    done
    for filter in "" "${filters[@]}"; do
        [[ -n "$names" && "$names" = *"$filter"* ]] ||
            fail_binary "$2" "no test of this tier matches ${filter:-$pattern}"
    done
}

# Like `run_binary`, in a process group that ends with this script.
run_isolated() {
    in_background run_binary "$@"
    wait $! || fail_binary "$1" "did not run"
}

# run_binary NAME THREADS ARGUMENT..: runs a test binary in its crate's folder, as cargo does.
run_binary() {
    local name="$1" threads="$2" began=$SECONDS status=0 log passed
    local arguments=(--color never "${@:3}")
    log="$(mktemp -p "$SCRATCH")"
    if [ "$tier" = full ] || { [ "$tier" = all ] && is_second_tier_crate "$name"; }; then
        arguments+=(--include-ignored)
    fi
    if is_end_to_end "$name"; then use_built_binary; fi
    [ -n "$(executable "$name" true 4)" ] || return 1 # The build failed.
    cd "$(executable "$name" true 3)" || return 1
    RUST_TEST_THREADS="${RUST_TEST_THREADS:-$threads}" \
        start_logged "$log" "$(executable "$name" true 4)" "${arguments[@]}"
    follow_job "$log" | show_progress "$name" "$log.loads"
    finish_job || status=$?

    read_cpu
    local took="$((SECONDS - began)) s, CPU $cpu s"
    passed="$(sed -n 's/^test result: .* \([0-9]*\) passed.*/\1/p' "$log" | tail -n 1)"
    record tests "${passed:-0}"
    record cpu "$cpu $name"
    if [ $status != 0 ] || [ -z "$passed" ]; then
        report_failures "$name" "$log" "exit status $status, $took"
    elif [ "${3:-}" != --exact ] && ! every_filter_matched "$log"; then
        fail_binary "$name" "a filter matched no test that ran: ${filters[*]}"
    else
        echo "[$name] ok: $passed tests, $took"
        record passed "$name ($passed tests, $took)"
    fi
}

every_filter_matched() {
    local filter
    for filter in "${filters[@]}"; do grep -aq "^test .*$filter.* ok$" "$1" || return 1; done
}

# show_progress NAME LOADS_FILE: shows failed and slow tests at once, and every end-to-end test,
# because those take minutes. The file gets the machine's load at each failure.
show_progress() {
    local line shown='FAILED$\|has been running for'
    if is_end_to_end "$1"; then shown+='\|\.\.\. ok$'; fi
    touch "$2"
    sed -un "/^test .*\($shown\)/s/^test //p" | while read -r line; do
        echo "[$1] $line"
        if [[ "$line" = *FAILED ]]; then
            record failed "$1 ${line%% *}" # now, because the binary may crash or be killed later
            echo "${line%% *} $(machine_load)" >>"$2"
        fi
    done
}

# report_failures NAME LOG DETAIL: prints the output of the failed tests, and records each of them.
report_failures() {
    local name="$1" log="$2" tests test seed
    grep -av '^test .* \.\.\. ok$' "$log" | sed "s|^|[$name] |" || true
    # The harness lists them after the last "failures:" line, unless it crashed.
    tests="$(awk '/^failures:$/ { list = "" } /^    [^ ]+$/ { list = list $0 }
        /^test result: / { last = /FAILED/ ? list : "" } END { print last }' "$log")"
    if [ -z "$tests" ]; then
        fail_binary "$name" "$3"
        record_details "$name" "$(machine_load)" "$log"
        return
    fi
    echo "[$name] FAILED: $3"
    for test in $tests; do
        seed="$(sed -n "/^---- $test stdout ----\$/,/^---- \|^failures:\$/p" "$log" |
            grep -ao 'TIDELOG_SEED=[0-9]\+' | tail -n 1 || true)"
        if [ -z "$seed" ] && [ "$PROPTEST_RNG_SEED" != 1 ]; then
            seed="TIDELOG_SEED=$PROPTEST_RNG_SEED"
        fi
        record failed "$name $test"
        record repeat "${seed:+$seed }$invocation $name $test"
        record_details "$name $test" "$(sed -n "s/^$test //p" "$log.loads")" "$log" "$test"
    done
}

fail_binary() {
    echo "[$1] FAILED: $2"
    record failed "$1 ($2)"
    record repeat "$invocation $1${filters[*]:+ ${filters[*]}}"
}
