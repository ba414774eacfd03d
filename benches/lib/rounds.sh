#!/usr/bin/env bash
# Collects a script's results over its rounds, and publishes their table. Source it from the repository's root, after benches/lib/stores.sh.
#
# $ROUNDS sets the number of rounds. $RESULTS names a file that keeps the results, from which benches/reports/tables.py prints the table again.
# shellcheck disable=SC2154 # benches/lib/stores.sh and the scripts set the variables.

page='' rounds=${ROUNDS:-${rounds:-3}} results=results.jsonl
[[ $rounds =~ ^[1-9][0-9]*$ ]] || refuse "ROUNDS must be a positive number"
[ -z "${RESULTS:-}" ] || { results=$(realpath "$RESULTS") && : >"$results"; }

# write_to_page NAME: makes `publish` put the table into docs/benchmarks.md, after the line `<!-- benches/NAME -->`.
write_to_page() {
    page=$PWD/docs/benchmarks.md mark=$1
    [ "$1" = builds ] || need_package
    grep -qxF "<!-- benches/$mark -->" "$page" || refuse "$page lacks the line <!-- benches/$mark -->"
}

# warn "[SUBJECT: ]TEXT"
warn() { echo "$*" >>warnings.txt; }

# print_warnings: prints each text once, after all of its subjects.
print_warnings() {
    [ ! -f warnings.txt ] || sort -u warnings.txt | awk '
        { at = index($0, ": "); text = at ? substr($0, at) : $0; subject = at ? substr($0, 1, at - 1) : "" }
        text in subjects { subjects[text] = subjects[text] "; " subject; next }
        { subjects[text] = subject; texts[count++] = text }
        END { for (n = 0; n < count; n++) printf "\n**Warning:** %s%s.\n", subjects[texts[n]], texts[n] }'
}

# in_rounds FUNCTION STORE...: calls the function with each store in each `round`. Every second round has them in reverse.
in_rounds() {
    local place stores=("${@:2}")
    for ((round = 1; round <= rounds; round++)); do
        for place in "${!stores[@]}"; do "$1" "${stores[round % 2 ? place : -1 - place]}"; done
    done
}

# record FILE JQ_OPTION...: adds the file's object to the results, with `label`, `round` and the variables that the options define.
record() {
    jq -c --arg name "$label" --argjson round "$round" "${@:2}" '. + $ARGS.named' "$1" >>"$results"
}

# version PROGRAM
version() {
    case $1 in
    valkey-server) echo "valkey $(valkey-server --version | grep -oP ' v=\K\S+')" ;;
    *) echo "$1 $("$1" --version | awk 'NR == 1 { print $NF }')" ;;
    esac
}

# publish REPORT SENTENCES PEER...: prints that report of benches/reports/tables.py, after the machine, the versions and the sentences.
publish() {
    local peer virtual='' versions
    ! grep -qw hypervisor /proc/cpuinfo || virtual=' virtual'
    versions="generation $("$generation" --version | awk '{ print $2; exit }')"
    for peer in "${@:3}"; do versions+=", $(version "$peer")"; done
    {
        echo "Measured on ${#cpus[@]}$virtual CPUs ($(awk -F ': ' '/^model name/ { print $2; exit }' /proc/cpuinfo)), with $versions."
        echo "$2"
        if ((rounds > 1)); then echo "A figure is the median of $rounds rounds, and brackets give their range."; else echo "There is one round."; fi
        echo
        python3 -B "$benches/reports/tables.py" "$1" "$results"
        print_warnings
    } | tee table.md
    [ -z "$page" ] || put_into "$page" "$mark" table.md
}
