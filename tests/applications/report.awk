# Prints the report of `scripts/test-applications --cpu`. An input line is `APPLICATION PHASE SETUP MILLISECONDS`.

function add(row, setup, milliseconds) {
    seconds[row, setup] += milliseconds / 1000
}

# The kernel reports multiples of 10 ms, so a short phase can have a time of zero.
function ratio(row, setup, baseline) {
    return at_least(seconds[row, setup], 0.01) / at_least(seconds[row, baseline], 0.01)
}

function at_least(value, minimum) {
    return value < minimum ? minimum : value
}

# Prints a row, and includes its ratios in the geometric means of `group`.
function print_row(row, group,    standalone, cluster) {
    standalone = ratio(row, "standalone", "postgres")
    cluster = ratio(row, "cluster", "standalone")
    printf "%-36s %10.2f %10.2f %10.2f %22.2f %19.2f\n", row, seconds[row, "postgres"], seconds[row, "standalone"],
        seconds[row, "cluster"], standalone, cluster
    rows[group]++
    standalone_logs[group] += log(standalone)
    cluster_logs[group] += log(cluster)
}

function print_means(group) {
    printf "%-69s %22.2f %19.2f\n", "geometric mean of the " group, exp(standalone_logs[group] / rows[group]),
        exp(cluster_logs[group] / rows[group])
}

{
    if (!($1 in phase_count)) applications[++application_count] = $1
    if ($3 == "postgres") phases[$1, ++phase_count[$1]] = $2
    add($1, $3, $4)
    add($1 ": " $2, $3, $4)
}

END {
    printf "%-36s %10s %10s %10s %22s %19s\n", "", "PostgreSQL", "standalone", "cluster", "standalone/PostgreSQL",
        "cluster/standalone"
    for (i = 1; i <= application_count; i++) {
        application = applications[i]
        for (j = 1; j <= phase_count[application]; j++) print_row(application ": " phases[application, j], "phases")
        print_row(application, "applications")
        print ""
    }
    print_means("phases")
    print_means("applications")
}
