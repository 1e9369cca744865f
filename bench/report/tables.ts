/** Formats results as Markdown, for the terminal and for the page. */
import type { StartRound } from "../coldStart/benchmark.ts"
import type { LockRound } from "../commitLock/benchmark.ts"
import type { DiskRound } from "../diskReads/benchmark.ts"
import { type EverydayRound, type Operation, OPERATIONS } from "../everyday/benchmark.ts"
import type { FanOutRound } from "../fanOut/benchmark.ts"
import type { Costs, IdleRound } from "../idle/benchmark.ts"
import type { CatchUpRound, KindsRound, RetentionRound } from "../largeStore/benchmark.ts"
import { LOADS, type OverloadRound, type Period } from "../overload/benchmark.ts"
import type { SteadyRound } from "../steadyState/benchmark.ts"
import type { Results, Row } from "../support/benchmark.ts"
import { formatNumber, median, sum } from "../support/statistics.ts"
import type { TenantsRound } from "../tenants/benchmark.ts"
import type { Cost, WidthRound } from "../width/benchmark.ts"
import { compare, COSTS, costsOf, formatRatio, isOurs, ratesOf } from "./comparison.ts"

export const table = (header: ReadonlyArray<string>, lines: ReadonlyArray<ReadonlyArray<string>>): string =>
  [header, header.map((_, column) => column === 0 ? "---" : "---:"), ...lines]
    .map((cells) => `| ${cells.join(" | ")} |`)
    .join("\n")

/** Formats the median of the rounds, and their range. */
const spread = (figures: ReadonlyArray<number | undefined>): string => {
  const values = figures.filter((value) => value !== undefined)
  if (values.length === 0) return "–"
  if (values.length === 1) return formatNumber(values[0]!)
  return `${formatNumber(median(values))} (${formatNumber(Math.min(...values))}–${formatNumber(Math.max(...values))})`
}

const withProblems = (label: string, { error, rounds }: Row): string => {
  if (error !== undefined) return `${label} (the run failed)`
  const failures = sum(rounds.map((round) => round.failures))
  return failures === 0 ? label : `${label} (failed calls: ${failures})`
}

/** Returns the costs that any of the rows has. */
const costsIn = (rows: ReadonlyArray<Row>) =>
  COSTS.filter(({ field }) => rows.some((row) => costsOf(row, field).length > 0))

export const rateTables = ({ cases }: Results): string =>
  cases.map((result) => {
    const hasLatency = result.rows.every((row) => row.rounds.every((round) => round.p99Millis !== undefined))
    const hasRivals = result.rows.length > 1
    const costs = costsIn(result.rows)
    const lines = result.rows.map((row) => {
      const comparison = compare(result).find(({ rival }) => rival === row.contender)
      return [
        withProblems(row.contender, row),
        spread(ratesOf(row)),
        ...hasLatency ? [spread(row.rounds.map((round) => round.p99Millis))] : [],
        ...hasRivals ? [comparison === undefined ? "" : `${comparison.verdict}, ${formatRatio(comparison.ratio)}`] : [],
        ...costs.map(({ field }) => spread(costsOf(row, field)))
      ]
    })
    return table(
      [
        result.title,
        "Per second",
        ...hasLatency ? ["p99, ms"] : [],
        ...hasRivals ? ["effect-dgen is"] : [],
        ...costs.map(({ heading }) => heading)
      ],
      lines
    )
  }).join("\n\n")

const steadyTables = (results: Results<SteadyRound>): string => {
  const moments = ["before", "start", "end", "after"] as const
  const rows = table(
    ["Stored rows", "Before the load", "Start of the measurement", "Its end", "After the load"],
    results.cases[0]!.rows.map(({ contender, rounds }) => [
      contender,
      ...moments.map((moment) => spread(rounds.map((round) => round.rows[moment])))
    ])
  )
  return `${rateTables(results)}\n\n${rows}`
}

/** The cases are those with one and with two processes. */
const everydayTable = ({ cases }: Results<EverydayRound>): string => {
  const requests = ["attempts", "reads", "writes"] as const
  const costs = costsIn(cases.flatMap(({ rows }) => rows))
  const medians = (rows: ReadonlyArray<Row<any>>, name: string, format: (value: number) => string) =>
    rows.some(({ rounds }) => rounds[0]?.[name] === undefined)
      ? "–"
      : rows.map(({ rounds }) => format(median(rounds.map((round) => round[name])))).join("; ")
  const toLine = (title: string, rows: ReadonlyArray<Row<any>>) => [
    rows.reduce(withProblems, title),
    ...rows.map((row) => spread(ratesOf(row))),
    ...requests.map((name) => medians(rows, name, (value) => value.toFixed(1))),
    ...costs.map(({ field }) => medians(rows, field, formatNumber))
  ]
  const all = cases.flatMap(({ rows }) => rows)
  const rivals = Map.groupBy(all.filter((row) => !isOurs(row)), (row) => row.contender)
  const rowsOf = (operation: Operation) =>
    all.filter(isOurs).map((row) => ({ ...row, rounds: row.rounds.map((round) => round.operations![operation]) }))
  const rateTitles = cases.map(({ title }) => `Per second, ${title.split(", ")[1]}`)
  return table(
    ["Operation", ...rateTitles, "Attempts", "Reads", "Writes", ...costs.map(({ heading }) => heading)],
    [
      ...Object.entries(OPERATIONS).map(([operation, title]) => toLine(title, rowsOf(operation as Operation))),
      ...[...rivals].map(([contender, rows]) => toLine(`Transfer: ${contender}`, rows))
    ]
  )
}

const lockTable = ({ cases }: Results<LockRound>): string =>
  table(
    ["Load", "Share of the time with the lock taken, %", "Lock held per call, µs"],
    cases.flatMap(({ rows, title }) =>
      rows.map((row) => [
        withProblems(title, row),
        spread(row.rounds.map(({ heldShare }) => 100 * heldShare)),
        spread(row.rounds.map(({ heldShare, rate }) => 1e6 * heldShare / rate))
      ])
    )
  )

const overloadTable = (heading: string, row: Row<OverloadRound>): string => {
  const columns: ReadonlyArray<keyof Period> = ["answered", "rejected", "p50Millis", "p99Millis"]
  return table(
    [withProblems(heading, row), "Answered per second", "Rejected per second", "p50, ms", "p99, ms"],
    [
      ["Capacity", spread(ratesOf(row)), "–", "–", spread(row.rounds.map((round) => round.p99Millis))],
      ...LOADS.map((load, phase) => [
        `Then ${load}× capacity`,
        ...columns.map((column) => spread(row.rounds.map((round) => round.phases[phase]![column])))
      ])
    ]
  )
}

const overloadTables = ({ cases }: Results<OverloadRound>): string =>
  cases.map(({ rows, title }, index) => overloadTable(index === 0 ? "Load" : title, rows[0]!)).join("\n\n")

const idleTable = ({ cases }: Results<IdleRound>): string => {
  const row = cases[0]!.rows[0]!
  const columns: ReadonlyArray<keyof Costs> = ["queries", "commits", "walBytes", "nodeMillis", "postgresMillis"]
  const titles = ["Queries", "Commits", "WAL, bytes", "Node's CPU, ms", "PostgreSQL's CPU, ms"]
  return table(
    [withProblems("Processes", row), "`heartbeatTimeout`", ...titles],
    row.rounds.flatMap((round) => round.deployments).map((deployment) => [
      `${deployment.processes}`,
      `${deployment.timeoutSeconds} s`,
      ...columns.map((column) => spread([deployment[column]]))
    ])
  )
}

const tenantsTable = ({ cases }: Results<TenantsRound>): string =>
  table(
    [
      "Tenants",
      "Heap per tenant, MB",
      "Resident memory, MB",
      "CPU to open a tenant, ms",
      "Idle CPU, ms per second",
      "CPU after a kill, s"
    ],
    cases.map(({ rows: [row], title }) => [
      withProblems(title, row!),
      ...[
        (round: TenantsRound) => round.heapBytes / round.tenants / 1e6,
        (round: TenantsRound) => round.residentBytes / 1e6,
        (round: TenantsRound) => round.openCpuMillis / round.tenants,
        (round: TenantsRound) => round.idleCpuMillisPerSecond,
        (round: TenantsRound) => round.takeoverCpuMillis / 1_000
      ].map((column) => spread(row!.rounds.map(column)))
    ])
  )

const fanOutTables = ({ cases }: Results<FanOutRound>): string => {
  const columns = (round: FanOutRound) => [
    round.seconds,
    sum(round.tenths.map(({ cpuMillis }) => cpuMillis)) / 1_000,
    round.databaseMicros && round.databaseMicros * round.children / 1e6,
    round.diskBytes / 1e6,
    round.walBytes && round.walBytes * round.children / 1e6
  ]
  const totals = table(
    ["Fan-out", "Time, s", "Node's CPU, s", "PostgreSQL's CPU, s", "On disk, MB", "WAL, MB"],
    cases.map(({ rows: [row], title }) => [
      withProblems(title, row!),
      ...row!.rounds.flatMap(columns).map((figure) => spread([figure]))
    ])
  )
  const byTenth = table(
    ["Tenth", ...Array.from({ length: 10 }, (_, index) => `${index + 1}`)],
    cases.flatMap(({ rows: [row], title }) =>
      row!.rounds.flatMap(({ tenths }) => [
        [`${title}: Node's CPU, s`, ...tenths.map(({ cpuMillis }) => formatNumber(cpuMillis / 1_000))],
        [`${title}: heap, MB`, ...tenths.map(({ heapBytes }) => formatNumber(heapBytes / 1e6))]
      ])
    )
  )
  return `${totals}\n\n${byTenth}`
}

const coldStartTable = ({ cases }: Results<StartRound>): string => {
  const columns = ["importedMillis", "builtMillis", "repliedMillis"] as const
  return table(
    ["Store", "Modules imported, ms", "Layers built, ms", "First reply, ms"],
    cases[0]!.rows.map((row) => [
      withProblems(row.contender, row),
      ...columns.map((column) => spread(row.rounds.map((round) => round[column])))
    ])
  )
}

/** Returns each operation on each store, with the medians of its rounds. */
export const gapsOf = ({ cases }: Results<WidthRound>) =>
  cases.flatMap(({ rows: [row], title: store }) =>
    (row!.rounds[0]?.gaps ?? []).map(({ title }, index) => {
      const medianOf = (side: "ours" | "reference", name: keyof Cost) =>
        median(row!.rounds.map(({ gaps }) => gaps[index]![side][name]))
      return { title, store, medianOf, ratio: medianOf("ours", "cpuMicros") / medianOf("reference", "cpuMicros") }
    })
  )

const failedStores = ({ cases }: Results): Array<Array<string>> =>
  cases.flatMap(({ rows: [row], title }) => row!.error === undefined ? [] : [[withProblems(title, row!)]])

const readsTable = (results: Results<WidthRound>): string =>
  table(
    ["A view of one number", "effect-dgen's CPU, µs", "The route's CPU, µs", "Ratio", "Rows that effect-dgen reads"],
    gapsOf(results).map(({ medianOf, ratio, store, title }) => [
      `${store}, ${title}`,
      formatNumber(medianOf("ours", "cpuMicros")),
      formatNumber(medianOf("reference", "cpuMicros")),
      formatRatio(ratio),
      formatNumber(Math.round(medianOf("ours", "rows")))
    ]).concat(failedStores(results))
  )

/** Compares each operation with that of the checkout of `--beside`. Each pair of rounds gives one ratio of the rates. */
const besideTable = ({ cases }: Results<WidthRound>): string =>
  table(
    [
      "Operation",
      "Store",
      "Rate, as a multiple of the other checkout's",
      "CPU, µs",
      "Round trips",
      "Attempts",
      "Rows read"
    ],
    cases.flatMap(({ rows, title: store }) => {
      if (rows.some((row) => row.error !== undefined)) {
        return rows.map((row) => [withProblems(row.contender, row), store])
      }
      return rows[0]!.rounds[0]!.gaps.map(({ title }, index) => {
        const both = (name: keyof Cost) => rows.map(({ rounds }) => rounds.map(({ gaps }) => gaps[index]!.ours[name]))
        const [own, other] = both("elapsedMicros")
        return [
          title,
          store,
          spread(own!.map((micros, round) => other![round]! / micros)),
          ...(["cpuMicros", "roundTrips", "attempts", "rows"] as const).map((name) =>
            both(name).map((values) => formatNumber(median(values))).join(" beside ")
          )
        ]
      })
    })
  )

const gapsTable = (results: Results<WidthRound>): string =>
  table(
    [
      "Operation",
      "Store",
      "Ratio of CPU",
      "CPU, µs",
      "Wait, µs",
      "Round trips",
      "Rows read",
      "Reference's CPU, µs",
      "Its round trips"
    ],
    gapsOf(results).sort((a, b) => b.ratio - a.ratio).map(({ medianOf, ratio, store, title }) => [
      title,
      store,
      formatRatio(ratio),
      ...(["cpuMicros", "waitMicros", "roundTrips", "rows"] as const).map((name) =>
        formatNumber(medianOf("ours", name))
      ),
      ...(["cpuMicros", "roundTrips"] as const).map((name) => formatNumber(medianOf("reference", name)))
    ])
  )

const widthTable = (results: Results<WidthRound>): string =>
  results.cases[0]!.rows.length > 1 ? besideTable(results) : gapsTable(results)

const catchUpTables = ({ cases }: Results<CatchUpRound>): string => {
  const { rows } = cases[0]!
  const titles = [
    "Due jobs, share of usual rate",
    "Timer late by, ms",
    "Job runs again after, ms",
    "Removed per second"
  ]
  const backlogs = rows.map((row) =>
    table(
      [withProblems(`Expired, on ${row.contender}`, row), ...titles],
      row.rounds.flatMap((round) => round.backlogs).map((backlog) => [
        `${formatNumber(backlog.count)} ${backlog.kind}${backlog.left === 0 ? " (all gone before the end)" : ""}`,
        (backlog.rate / backlog.usualRate).toFixed(2),
        ...[backlog.timerMillis, backlog.rescueMillis, backlog.removalRate].map(Math.round).map(formatNumber)
      ])
    )
  )
  const kinds = ["servers", "jobs", "executions"] as const
  const sizes = table(
    ["Bytes on disk", "A server", "A job", "An execution"],
    rows.map((row) => [row.contender, ...kinds.map((kind) => spread(row.rounds.map((round) => round.diskBytes[kind])))])
  )
  return [...backlogs, sizes].join("\n\n")
}

const jobRetentionTable = (rows: ReadonlyArray<Row<RetentionRound>>): string => {
  const loads = { kept: "no removal", full: "retention", half: "retention, half the rate" }
  return table(
    ["Jobs, one by one", "Per second", "Most finished jobs stored, in each 10 s"],
    rows.flatMap((row) =>
      (["kept", "full", "half"] as const).map((load) => [
        withProblems(`${row.contender}, ${loads[load]}`, row),
        spread(row.rounds.map((round) => round[load].rate)),
        load === "kept" ? "–" : row.rounds.flatMap((round) => round[load].mostStored.map(formatNumber)).join("; ")
      ])
    )
  )
}

const kindsTable = (rows: ReadonlyArray<Row<KindsRound>>): string =>
  table(
    ["With a retention of 3 s", "Fresh store, per second", "Steady state, per second", "Most stored, in each 10 s"],
    rows.flatMap(({ contender, rounds }) =>
      rounds.flatMap(({ kinds }) => kinds).map(({ capacity, kind, mostStored, rate }) => [
        `${contender}, ${kind}`,
        formatNumber(capacity),
        formatNumber(rate),
        mostStored.map(formatNumber).join("; ")
      ])
    )
  )

/** `--case` can leave out either case, so the rounds say which one this is. */
const retentionTables = ({ cases }: Results<RetentionRound & KindsRound>): string =>
  cases.map(({ rows }) => {
    const hasKinds = rows.some(({ rounds }) => rounds[0]?.kinds !== undefined)
    return hasKinds ? kindsTable(rows) : jobRetentionTable(rows)
  }).join("\n\n")

const diskTable = ({ cases }: Results<DiskRound>): string =>
  table(
    ["Operation", "Store, MB", "Pages that its commits read", "Pages that its reads read"],
    cases.map(({ rows: [row], title }) => [
      withProblems(title, row!),
      spread(row!.rounds.map((round) => Math.round(round.storeBytes / 1e6))),
      ...(["commitPages", "readPages"] as const).map((column) => row!.rounds[0]?.[column].toFixed(2) ?? "–")
    ])
  )

/** The formatter of each benchmark whose results are published. `all` runs them in this order, the most important first. */
export const TABLES = {
  carts: rateTables,
  jobs: rateTables,
  workflows: rateTables,
  reads: readsTable,
  burst: rateTables,
  sqlite: rateTables,
  bulkJobs: rateTables,
  dataJobs: rateTables,
  delayed: rateTables,
  delayedWorkflows: rateTables,
  tpcb: rateTables,
  everyday: everydayTable,
  steadyState: steadyTables,
  overload: overloadTables,
  commitLock: lockTable,
  idle: idleTable,
  tenants: tenantsTable,
  coldStart: coldStartTable,
  catchUp: catchUpTables
}

/** The formatters of the benchmarks that only print their results. */
export const UNPUBLISHED_TABLES = {
  width: widthTable,
  retention: retentionTables,
  diskReads: diskTable,
  fanOut: fanOutTables,
  fastPaths: rateTables
}
