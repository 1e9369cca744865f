/** The workloads and rows of the benchmark, and the interface between its main process and the measured processes. */

export const WORKLOADS = {
  calls: "calls",
  keys: "calls with idempotency keys",
  casts: "casts, until handled",
  large: "calls that rewrite a state of 10 kB",
  hosted: "calls through `Definition.hosted`",
  priority: "priority calls",
  started: "calls to a started server with a consumer in every host",
  jobs: "jobs, until handled"
} as const

export type Workload = keyof typeof WORKLOADS

export interface Row {
  readonly title: string
  /** Number of concurrent callers. Each sends its next message when its previous one has been acknowledged. */
  readonly callers: number
  /** Number of servers, from which a caller picks one at random for each message. */
  readonly servers: number
}

export const ROWS: ReadonlyArray<Row> = [
  { title: "1 caller", callers: 1, servers: 16 },
  { title: "64 callers, 1 server", callers: 64, servers: 1 },
  { title: "256 callers, 1,000 servers", callers: 256, servers: 1_000 }
]

export interface Load extends Omit<Row, "title"> {
  readonly workload: Workload
  /** Unique among all measurements, so that each measurement starts with new servers. */
  readonly id: number
  readonly millis: number
}

export interface Sent {
  readonly startedAt: number
  readonly endedAt: number
  /** Time until each message was acknowledged, in milliseconds. */
  readonly latencies: ReadonlyArray<number>
  /** Number of acknowledged messages for each server. */
  readonly counts: ReadonlyArray<number>
  readonly replySum: number
  readonly failures: number
  readonly firstFailure: string | undefined
  /** Number of queries that the process sent to PostgreSQL meanwhile, if it counts them. */
  readonly queries?: number
}

/** The handler runs of casts or jobs in one process. */
export interface Handled {
  readonly endedAt: number
  /** Time from sending each message until its handler ran, in milliseconds. */
  readonly latencies: ReadonlyArray<number>
}

/** One measured process. The main process calls these methods in this order for each measurement. */
export interface Participant {
  readonly prepare?: (load: Load) => Promise<void>
  readonly send: (load: Load) => Promise<Sent>
  /** Returns the stored count of each server. For casts and jobs, it first waits until `expected` is reached. */
  readonly read: (load: Load, expected: ReadonlyArray<number>) => Promise<ReadonlyArray<number>>
  readonly finish?: () => Promise<Handled>
  readonly stop?: () => Promise<void>
}

export interface Role {
  readonly system:
    | "library"
    | "sql"
    | "restate"
    | "handlers"
    | "overload"
    | "bank"
    | "workflows"
    | "clusterWorkflows"
    | "dbos"
  /** `sqlite:FILE`, `fdb:CLUSTER_FILE` or a PostgreSQL URL. */
  readonly store: string
  readonly tenant: string
  readonly hosts: boolean
  /** Whether a process that does not host has `Definition.layerInline`. */
  readonly isInline: boolean
  /** Another checkout of this project, whose sources the process runs. */
  readonly checkout: string | undefined
}

/** Whether a message is acknowledged before it is handled. */
export const isAsynchronous = (workload: Workload): boolean => workload === "casts" || workload === "jobs"

/** Returns the time in milliseconds on the monotonic clock that all processes of a machine share. */
export const nowMillis = (): number => Number(process.hrtime.bigint()) / 1e6

export const sum = (values: ReadonlyArray<number>): number => values.reduce((total, value) => total + value, 0)

/** Collects the results of one process's callers. */
export const makeRecorder = (load: Load) => {
  const startedAt = nowMillis()
  const deadline = performance.now() + load.millis
  const latencies: Array<number> = []
  const counts = Array.from({ length: load.servers }, () => 0)
  let [replySum, failures] = [0, 0]
  let firstFailure: string | undefined
  return {
    isRunning: () => performance.now() < deadline,
    pickServer: () => Math.floor(Math.random() * load.servers),
    succeed: (server: number, sentAt: number, reply: number) => {
      latencies.push(performance.now() - sentAt)
      counts[server]!++
      replySum += reply
    },
    fail: (error: unknown) => {
      failures++
      firstFailure ??= String(error)
    },
    result: (): Sent => ({ startedAt, endedAt: nowMillis(), latencies, counts, replySum, failures, firstFailure })
  }
}

/** Runs the callers of a system whose calls return promises. */
export const sendWith = async (load: Load, call: (server: number) => Promise<number>): Promise<Sent> => {
  const recorder = makeRecorder(load)
  await Promise.all(Array.from({ length: load.callers }, async () => {
    while (recorder.isRunning()) {
      const [server, sentAt] = [recorder.pickServer(), performance.now()]
      recorder.succeed(server, sentAt, await call(server))
    }
  }))
  return recorder.result()
}
