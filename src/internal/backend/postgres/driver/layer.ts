/**
 * Builds the `Backend` service for a store in one PostgreSQL schema. It connects, checks or creates the store, and then
 * creates and connects the parts that do the work:
 *
 * - the pool of connections;
 * - the snapshots, from which transactions read;
 * - the committer, which sends concurrent commits to PostgreSQL together;
 * - the watches, and the listener that tells them of the commits of other processes;
 * - `incarnations`, which detects a restart, a failover or a restore, after which cached data may be wrong.
 *
 * 1. Each backend layer has its own connections (`connections/pool.ts`). A transaction holds one while its body runs.
 * 2. All backend layers of a process that use the same store share one `notifier`, whatever their connection settings,
 *    so that a commit through one wakes the waiters of another without a round trip.
 * 3. When the scope closes, the backend layer aborts reads, fails all watches, waits for in-flight commits for a
 *    limited time, and then closes its connections.
 */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import { Backend } from "../../../../Backend.ts"
import { systemClock } from "../../../base/platform/effectInternals.ts"
import { evaluateEager, suspendEager } from "../../../base/runtime/eager.ts"
import { CLOSE_TIMEOUT_MILLIS } from "../../shared/closing.ts"
import * as Directory from "../../shared/directory.ts"
import { type DriverLog, makeDriverLog } from "../../shared/driverLog.ts"
import { closedError } from "../../shared/errors.ts"
import { acquireLocalNotifier } from "../../shared/localNotifier.ts"
import { DurabilityWaits } from "../commits/durability.ts"
import { GroupCommitter } from "../commits/groupCommit.ts"
import { PendingCommits } from "../commits/pendingCommits.ts"
import { ConnectionLost, incarnationEndedError, toBackendError, tryRead } from "../common/errors.ts"
import { partitionOf } from "../common/partitions.ts"
import { type Connection, frequentStatement } from "../connections/connection.ts"
import { Connector, retryWhileStarting } from "../connections/connector.ts"
import { load, type PgModule } from "../connections/pgModule.ts"
import { ConnectionPool, type Pool, type PoolOptions } from "../connections/pool.ts"
import { allowIdleSession } from "../connections/sessions.ts"
import type { PostgresSettings } from "../connections/settings.ts"
import { PostgresInspection } from "../maintenance/inspection.ts"
import { deleteLogsStatement } from "../maintenance/removedPartitions.ts"
import { NotificationListener } from "../notifications/listener.ts"
import { WatchRegistry, type WatchRegistryOptions } from "../notifications/watches.ts"
import { SummaryCodec } from "../notifications/writeSummary.ts"
import { measureClock, PostgresClockCheck } from "../opening/clockCheck.ts"
import { MayReplaceRoutines, openStore, requirePrimary, updateRoutines } from "../opening/openChecks.ts"
import { SnapshotManager } from "../reads/snapshots.ts"
import * as Literals from "../sql/literals.ts"
import { bytea, withParameters } from "../sql/parameters.ts"
import { IncarnationTracker } from "../timeline/incarnation.ts"
import { internalsByBackend } from "./internals.ts"
import { begin, type PostgresContext } from "./transaction.ts"

type Connect = Connector["connect"]

interface Opening {
  readonly connect: Connect
  readonly settings: PostgresSettings<unknown>
  readonly mayReplaceRoutines: boolean
  readonly log: DriverLog
}

/** Opens the first connection, checks or creates the store, reads its identity and its clock, and updates its routines. */
const prepareStore = async ({ connect, log, mayReplaceRoutines, settings }: Opening, signal: AbortSignal) => {
  // Several hosts can be checked at once.
  const trackers = new Map<Connection, IncarnationTracker>()
  const connection = await connect(async (candidate) => {
    const tracker = new IncarnationTracker(settings, await openStore(candidate, settings))
    await tracker.verify(candidate)
    trackers.set(candidate, tracker)
  }, signal)
  try {
    const clock = await measureClock(connection)
    await updateRoutines(connection, settings.schema, mayReplaceRoutines, log)
    return { clock, incarnations: trackers.get(connection)! }
  } finally {
    await connection.end()
  }
}

/**
 * Creates the function with which the watches poll for the commits of a partition (normally one tenant) after the
 * version `since`. It reports a commit only once that is durable. `events` is `undefined` if the log of recent commits
 * no longer reaches back that far.
 *
 * The query returns the commit at `since` and those after it, each with a summary of the keys that it wrote. A first
 * row of NULLs means that `pendingCommits` must be applied first: writes that an application's own SQL transaction has
 * committed, but that are not yet in the store's data.
 */
const makeChangeReader = (
  readPool: Pool,
  schema: string,
  summaries: SummaryCodec,
  incarnations: IncarnationTracker,
  pendingCommits: PendingCommits,
  durability: DurabilityWaits
): WatchRegistryOptions["readChanges"] => {
  const changesSince = frequentStatement(
    "changes_since",
    withParameters(
      ["bytea", "bigint", "uuid"],
      (list) => `SELECT version, summary, is_durable FROM ${schema}.changes_since(${list})`
    )
  )
  return async (partition, since) => {
    const incarnation = incarnations.current
    const readChanges = () => readPool.execute([changesSince([bytea(partition), String(since), incarnation])])
    let rows = await readChanges()
    const hasPendingCommits = rows[0]?.[0] === null
    if (hasPendingCommits) {
      await pendingCommits.apply(partition)
      // A commit that has become pending since then has sent its own request to poll.
      rows = (await readChanges()).filter(([version]) => version !== null)
    }
    if (incarnation !== incarnations.current) throw incarnationEndedError()
    // A partition without commits has no row, and its version is 0.
    const versions = rows.length === 0 ? [0n] : rows.map(([version]) => BigInt(version!))
    const newestVersion = versions.at(-1)!
    const isUnconfirmed = rows.at(-1)?.[2] === "f"
    if (isUnconfirmed) await durability.confirm(incarnation, partition, newestVersion)
    const events = rows.slice(1).map(([, summary], index) => ({
      previousVersion: versions[index]!,
      version: versions[index + 1]!,
      summary: summaries.decode(summary!)
    }))
    const isLogComplete = versions[0] === since
    return { newestVersion, events: isLogComplete ? events : undefined }
  }
}

/** Opens a connection for queries, and one for the listener, which can have another target. */
interface Connectors {
  readonly connect: Connect
  readonly connectListener: Connect
}

/** Returns the functions with which the pool opens and checks its connections. */
const makeOpeners = (
  { connect, connectListener }: Connectors,
  incarnations: IncarnationTracker
): Pick<PoolOptions, "open" | "openListener"> => ({
  open: (signal) => connect((connection) => incarnations.verify(connection), signal),
  openListener: (signal) =>
    connectListener((connection) => requirePrimary(connection).then(() => allowIdleSession(connection)), signal)
})

interface Resources {
  readonly context: PostgresContext
  readonly inspection: PostgresInspection
  readonly listener: NotificationListener
  readonly pool: ConnectionPool
}

/** Creates the parts of a backend layer. Some callbacks refer to parts that are created after them. */
const makeResources = (
  connectors: Connectors,
  settings: PostgresSettings<unknown>,
  incarnations: IncarnationTracker,
  log: DriverLog
): Resources => {
  const { storeId, versionCache } = incarnations
  const schema = Literals.identifier(settings.schema)
  const pool: ConnectionPool = new ConnectionPool({
    maxConnections: settings.maxConnections,
    schema,
    ...makeOpeners(connectors, incarnations),
    onFreeze: () => listener.check(),
    log
  })
  const { commits: commitPool, reads: readPool } = pool
  const summaries = new SummaryCodec(storeId)
  const durability = new DurabilityWaits(schema, commitPool, incarnations)
  const inspection = new PostgresInspection(schema, pool, log, settings.readOnly)
  const committer = new GroupCommitter({
    pool: commitPool,
    schema,
    storeId,
    summaries,
    incarnations,
    versionCache,
    hasSubscribers: (partition) => listener.hasSubscribers(partition),
    onCommit: (partition, event) => {
      watches.of(partition)?.record(event)
      pool.recordCommit()
      inspection.onCommit()
    }
  })
  const pendingCommits = new PendingCommits({
    schema,
    pool: readPool,
    committer,
    incarnations,
    onBacklogError: (cause) => {
      if (!context.isClosed) log.warn("could not apply pending commits. The next read or commit applies them", cause)
    }
  })
  const listener: NotificationListener = new NotificationListener(storeId, {
    open: () => pool.openListener(),
    execute: (statement) => commitPool.execute([statement]),
    summaries,
    watches: () => watches,
    onNotification: () => pool.recordCommit(),
    log
  })
  const watches: WatchRegistry = new WatchRegistry({
    readChanges: makeChangeReader(readPool, schema, summaries, incarnations, pendingCommits, durability),
    schema,
    execute: (statements) => readPool.execute(statements),
    listener
  })
  const context: PostgresContext = {
    schema,
    readPool,
    snapshots: new SnapshotManager(schema, readPool, commitPool, incarnations, pendingCommits),
    incarnations,
    versionCache,
    summaries,
    committer,
    pendingCommits,
    durability,
    watches,
    log,
    isClosed: false
  }
  return { context, inspection, listener, pool }
}

const onNewIncarnation = ({ context, listener }: Resources): void => {
  context.log.warn(
    "the server was restarted or replaced, or the store was restored. Cached data was discarded, and each activity " +
      "of a workflow that was in progress runs again"
  )
  listener.reconnect()
  context.watches.rewind()
}

const closeResources = async ({ context, listener, pool }: Resources): Promise<void> => {
  context.isClosed = true
  context.watches.close(closedError())
  pool.reads.abort(closedError())
  const timer = setTimeout(
    () => pool.commits.abort(new ConnectionLost("the backend layer closed before the server responded")),
    CLOSE_TIMEOUT_MILLIS
  )
  await Promise.all([listener.close(), context.committer.drain()])
  clearTimeout(timer)
  await pool.close()
}

/** Loads `pg`, connects, checks or creates the store, and returns a backend that is valid until the scope closes. */
export const make = Effect.fnUntraced(
  function*<R>(settings: PostgresSettings<R>, importModule: () => Promise<PgModule>) {
    const pg = yield* load(importModule)
    const log = yield* makeDriverLog("PostgresBackend")
    const options = { pg, timeoutMillis: settings.connectTimeoutMillis, context: yield* Effect.context<R>(), log }
    const { connect } = new Connector({ ...options, target: settings.connection })
    const connectListener = settings.listen === undefined
      ? connect
      : new Connector({ ...options, target: settings.listen }).connect
    const mayReplaceRoutines = settings.migrate && (yield* MayReplaceRoutines)
    const { clock, incarnations } = yield* Effect.tryPromise({
      try: (signal) =>
        retryWhileStarting(
          settings.connectTimeoutMillis,
          () => prepareStore({ connect, settings, mayReplaceRoutines, log }, signal)
        ),
      catch: (cause) => toBackendError(cause, "connect")
    })
    const resources = yield* Effect.acquireRelease(
      Effect.sync(() => makeResources({ connect, connectListener }, settings, incarnations, log)),
      (acquired) => Effect.promise(() => closeResources(acquired))
    )
    const { context, inspection } = resources
    const { storeId, timeline } = incarnations
    timeline.listen(() => onNewIncarnation(resources))
    const isClockChecked = settings.maxClockSkewMillis < Infinity && (yield* Clock.Clock) === systemClock
    const clockCheck = isClockChecked
      ? new PostgresClockCheck(context.readPool, clock, settings.maxClockSkewMillis, log)
      : undefined
    yield* Effect.addFinalizer(() => Effect.sync(() => clockCheck?.close()))
    const open = begin(context)
    const beginTransaction = suspendEager(() =>
      clockCheck?.confirm()?.pipe(Effect.andThen(open)) ?? evaluateEager(open)
    )
    const deleteLogs = (prefixes: ReadonlyArray<Uint8Array>) =>
      context.readPool.execute([deleteLogsStatement(context.schema, prefixes)]).then(
        () => {},
        (cause) => log.warn("could not delete the conflict log of a removed tenant. A later removal deletes it", cause)
      )
    const backend = Backend.of({
      name: "postgres",
      processId: globalThis.crypto.getRandomValues(new Uint8Array(16)),
      commitCanBeUnknown: !settings.readOnly,
      isRemote: true,
      signals: settings.readOnly ? undefined : {
        watch: (request, readVersion) => context.watches.arm(request, readVersion),
        wasWritten: (key, readVersion) => tryRead(() => context.watches.wasWritten(key, readVersion))
      },
      begin: beginTransaction,
      directory: Directory.make(beginTransaction, (prefixes) => Effect.promise(() => deleteLogs(prefixes))),
      directoryVersion: (prefix) => context.watches.of(partitionOf(prefix))?.checkedVersion,
      notifier: yield* acquireLocalNotifier(storeId),
      timeline,
      onLostQuery: (listener) => resources.pool.onLostQuery(listener),
      clockCheck,
      inspection,
      advanceVersion: (version) => {
        const statement = { text: `SELECT ${context.schema}.advance_version($1::bigint)`, values: [String(version)] }
        return Effect.asVoid(tryRead(() => context.readPool.execute([statement])))
      }
    })
    internalsByBackend.set(backend, { context, storeId })
    return backend
  }
)
