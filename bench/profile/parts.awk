# Turns the counts and samples of `run` into a table: microseconds per put, by part and column.
#
#   column NAME                       the lines after it belong to this column
#   puts|entries|syncs|wakes NUMBER   a counter of a node; negative before the turn
#   client|seconds NUMBER             likewise: seconds of processor time, and of the clock
#   complete 1                        all counters of the turn were read
#   sample THREAD ADDRESS SYMBOL (FILE)
#
# A sample counts for the function that it hits, so what was inlined counts for its caller.

BEGIN {
  nodes = 3
  # The first pattern that matches decides.
  part("the journal's thread: writes and syncs", "^sample +journal")
  part("flushes, compactions, other threads", "^sample +([^r ]|r[^e]|re[^a]|rea[^c])")
  part("kernel on reactors: sockets, pages, switches", "kernel[.]kallsyms")
  part("allocator, copies, comparisons", " _?mi_|thread_cache|server::allocator|__rust_[a-z]*alloc|_mem(move|cpy|set|cmp)")
  part("consensus: openraft", "openraft|quorum_set")
  part("consensus: replica, links between nodes", "holdfast_(replica|journal|node::peers)")
  part("apply: state machine, engine", "holdfast_(kv|lsm|watch)|lz4_flex|quick_cache")
  part("HTTP/2 and protobuf", "h2::|hyper|http::|tonic|prost|holdfast_(wire|grpc|etcd)")
  part("gateway, cluster, node", "holdfast_(gateway|access|model|cluster|node)")
  part("tasks, channels, timers", "tokio|futures|mio::|holdfast_runtime")
  part("other libraries", "")
}

$1 == "column" {
  column = $2
  if (!(column in is_known)) columns[++column_count] = column
  is_known[column]
  sum[column, "turns"]++
  next
}

$1 == "sample" {
  for (i = 1; $0 !~ patterns[i]; i++);
  sum[column, names[i]] += sample_us
  sum[column, "all"] += sample_us
  if (names[i] !~ /^(consensus|tasks)/) sum[column, "rest"] += sample_us
  next
}

{ sum[column, $1] += $2 }

END {
  for (c = 1; c <= column_count; c++) {
    is_complete = sum[columns[c], "complete"] == sum[columns[c], "turns"]
    if (!is_complete || sum[columns[c], "puts"] <= 0 || sum[columns[c], "all"] <= 0) {
      print "bench-profile: counts or samples are missing in column " columns[c] > "/dev/stderr"
      exit 1
    }
    head = head " " columns[c] " |"
    rule = rule "--:|"
    rates = rates sprintf(" %.0f |", sum[columns[c], "puts"] / sum[columns[c], "seconds"])
  }
  print "| µs per put on all three nodes, by ranges |" head "\n|---|" rule
  for (i = 1; i <= part_count; i++) row(names[i], names[i], 1, "%.0f")
  row("**all**", "all", 1, "**%.0f**")
  row("all but consensus and tasks", "rest", 1, "%.0f")
  row("the clients, on top of that", "client", 1e-6, "%.0f")
  print "| puts per second |" rates
  row("Raft entries per put", "entries", nodes, "%.2f")
  row("syncs per put", "syncs", 1, "%.2f")
  row("wake-ups of threads per put", "wakes", 1, "%.2f")
}

function part(name, pattern) {
  names[++part_count] = name
  patterns[part_count] = pattern
}

# Prints the sums of `key` per put, divided by `divisor`.
function row(title, key, divisor, format,    c, line) {
  for (c = 1; c <= column_count; c++) {
    line = line sprintf(" " format " |", sum[columns[c], key] / sum[columns[c], "puts"] / divisor)
  }
  print "| " title " |" line
}
