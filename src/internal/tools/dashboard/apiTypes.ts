/**
 * The JSON responses of the dashboard's HTTP API. Every response has a bounded size. The browser code imports nothing
 * else from the library.
 *
 * Times are milliseconds since the Unix epoch, and ages are computed from the response's `now`. Tuids, job types and
 * job ids are strings in the syntax of `Admin.parseTuid`, which identifies them exactly.
 */

/** The read operations. `page` loads the HTML page and its assets. */
export type QueryOperation = "page" | "overview" | "servers" | "server" | "jobs" | "schedules"

/** The operations that change the store. */
export type MutationOperation =
  | "requeue"
  | "remove"
  | "unlock"
  | "kill"
  | "cast"
  | "requeue-job"
  | "remove-job"
  | "pause"
  | "resume"
  | "reset-schedule"
  | "pause-schedule"
  | "resume-schedule"
  | "run-schedule"

export type Operation = QueryOperation | MutationOperation

/** The tenant and store that the dashboard shows, and whether it allows changes. */
export interface About {
  readonly tenant: ReadonlyArray<string>
  /** The store's display name, without credentials. Empty if the application mounts the dashboard. */
  readonly store: string
  readonly readOnly: boolean
}

export interface ServerRow {
  readonly tuid: string
  readonly definition: string
  /** Number of queued messages. */
  readonly waiting: number
  /** The time at which the oldest queued message was sent, if known. */
  readonly oldestAt: number | undefined
  /** Number of failed delivery attempts of the head of the queue. */
  readonly attempts: number
  readonly lockedAt: number | undefined
  readonly dead: number
  readonly timers: number
  /** Labels for the reasons why the server is stuck. Empty for a healthy server. */
  readonly problems: ReadonlyArray<string>
}

export interface ServersPage {
  readonly now: number
  readonly rows: ReadonlyArray<ServerRow>
  /** Cursor of the next page. Absent on the last page. */
  readonly cursor: string | undefined
  /** Number of servers scanned for this page. */
  readonly scanned: number
  /** The names of all definitions. Empty if the list is filtered by definition. */
  readonly definitions: ReadonlyArray<string>
}

/** A stored message. Its payload is already formatted as a string. */
export interface Message {
  readonly id: string
  readonly tag: string | undefined
  readonly attempts: number
  readonly at: number | undefined
  readonly payload: string
}

export interface DeadLetter extends Message {
  readonly cause: string
}

export interface Timer {
  readonly id: string | undefined
  readonly tag: string | undefined
  readonly at: number
  /** The timer's interval or cron expression. Empty for a one-shot timer. */
  readonly recurrence: string
}

/** The paginated lists of a server. Each name is also the query parameter for that list's cursor. */
export type ServerList = "queue" | "dead" | "timers"

export interface ServerPage {
  readonly now: number
  readonly server: ServerRow
  /** Descriptions of the server's unreadable data. */
  readonly problems: ReadonlyArray<string>
  /** Whether the server has a stored state. */
  readonly exists: boolean
  readonly hosted: boolean | undefined
  /** Explains why values are hidden or operations are unavailable. */
  readonly hint: string | undefined
  readonly state: string | undefined
  readonly stateVersion: number | undefined
  readonly lock:
    | { readonly at: number; readonly tag: string; readonly kind: string; readonly message: Message | undefined }
    | undefined
  readonly idempotencyKeys: number
  /** Number of calls that are waiting for a reply. */
  readonly waitingCalls: number
  readonly alarmAt: number | undefined
  readonly queue: ReadonlyArray<Message>
  readonly deadLetters: ReadonlyArray<DeadLetter>
  readonly timers: ReadonlyArray<Timer>
  /** The latest events, newest first. */
  readonly events: ReadonlyArray<{ readonly cursor: string; readonly at: number; readonly event: string }>
  /** Cursor of each list's next page. Absent on the last page. */
  readonly cursor: { readonly [L in ServerList]: string | undefined }
  /** Tags of the messages that can be cast. Empty if the definition has no manifest. */
  readonly casts: ReadonlyArray<string>
}

export type JobState = "pending" | "running" | "finished" | "dead"

export interface JobTypeRow {
  readonly type: string
  readonly counts: { readonly [S in JobState]: number }
  readonly isPaused: boolean
  /** The earliest due time of the pending jobs. */
  readonly oldestDueAt: number | undefined
}

export interface JobRow {
  readonly id: string
  readonly state: JobState
  readonly data: string
  readonly attempts: number
  readonly priority: number
  readonly scheduledAt: number
  readonly addedAt: number
  readonly endedAt: number | undefined
  readonly error: string
  readonly remainingParents: number
}

export interface JobsPage {
  readonly now: number
  /** The requested job type, or all job types. */
  readonly types: ReadonlyArray<JobTypeRow>
  /** The jobs of the requested type. */
  readonly jobs: ReadonlyArray<JobRow>
  readonly cursor: string | undefined
}

export interface ScheduleRow {
  readonly type: string
  readonly name: string
  readonly cron: string
  readonly timeZone: string
  readonly isPaused: boolean
  readonly lastAt: number | undefined
  readonly nextAt: number | undefined
}

export interface SchedulesPage {
  readonly now: number
  readonly schedules: ReadonlyArray<ScheduleRow>
}

/** A count. With `isAtLeast`, it is a lower bound. */
export interface Count {
  readonly count: number
  readonly isAtLeast: boolean
}

export interface DefinitionRow {
  readonly name: string
  readonly hosted: boolean | undefined
  readonly servers: Count
  /** Number of hosted servers with pending work. */
  readonly ready: Count
  readonly hosts: number
  /** Recent rate at which hosted servers were marked ready. Absent if the definition is not hosted. */
  readonly notificationsPerSecond: number | undefined
  /** Number of servers scanned. The following fields cover only those servers. */
  readonly scanned: number
  readonly waiting: number
  readonly locked: number
  readonly dead: number
  readonly oldestAt: number | undefined
}

/** Time series of recent samples. `null` marks a missing sample. */
export interface History {
  readonly at: ReadonlyArray<number>
  /** Messages dequeued by started servers, plus ready notifications of hosted servers, per second. */
  readonly perSecond: ReadonlyArray<number | null>
  readonly waiting: ReadonlyArray<number | null>
  readonly oldestMillis: ReadonlyArray<number | null>
  readonly jobsPerSecond: ReadonlyArray<number | null>
}

export interface ProjectionRow {
  readonly definition: string
  readonly name: string
  readonly pending: Count
  readonly oldestAt: number | undefined
  readonly error: { readonly message: string; readonly attempts: number } | undefined
}

export interface IndexRow {
  readonly definition: string
  readonly name: string
  readonly version: number
  readonly status: string
  readonly unindexed: Count
  readonly problems: Count
}

export interface Overview {
  readonly now: number
  readonly definitions: ReadonlyArray<DefinitionRow>
  /** Number of servers scanned. `isComplete` says whether the scan covered all servers. */
  readonly scanned: number
  readonly isComplete: boolean
  /** Number of stuck servers. `stuck` lists the first few. */
  readonly stuckCount: number
  readonly stuck: ReadonlyArray<ServerRow>
  readonly jobs: ReadonlyArray<JobTypeRow>
  readonly projections: ReadonlyArray<ProjectionRow>
  readonly indexes: ReadonlyArray<IndexRow>
  readonly history: History
}
