/**
 * Builds the PostgreSQL backend for one schema.
 *
 * 1. Each backend layer has its own connections: a read pool, a commit pool with at least one connection, and a LISTEN
 *    connection that is opened for the first watch. A transaction holds a read connection while its body runs. The
 *    pools are separate so that a commit never waits for a transaction body.
 * 2. All backend layers of a process that use the same store share one local notifier, whatever their connection
 *    settings.
 * 3. When the scope closes, the backend layer aborts reads, waits for in-flight commits, fails all watches and then
 *    closes its connections.
 */
import * as Effect from "effect/Effect"
import * as RcMap from "effect/RcMap"
import * as Scope from "effect/Scope"
import { Backend } from "../../../Backend.ts"
import type { BackendError } from "../../../BackendError.ts"
import * as Directory from "../shared/directory.ts"
import { type DriverLog, makeDriverLog } from "../shared/driverLog.ts"
import { LocalNotifier } from "../shared/localNotifier.ts"
import { Connection } from "./connection.ts"
import { closedError, incarnationEndedError, toBackendError } from "./errors.ts"
import { GroupCommitter } from "./groupCommit.ts"
import { IncarnationTracker } from "./incarnation.ts"
import { NotificationListener } from "./listener.ts"
import * as Literals from "./literals.ts"
import { openStore } from "./openChecks.ts"
import { bytea } from "./parameters.ts"
import { load, type PgConfig, type PgModule } from "./pgModule.ts"
import { Pool } from "./pool.ts"
import { SnapshotManager } from "./snapshots.ts"
import { begin, type PostgresContext } from "./transaction.ts"
import { WatchRegistry, type WatchRegistryOptions } from "./watches.ts"
import { SummaryCodec } from "./writeSummary.ts"

export interface PostgresSettings {
  readonly connection: PgConfig
  readonly listen: PgConfig
  readonly schema: string
  readonly maxConnections: number
  readonly connectTimeoutMillis: number
  readonly migrate: boolean
}

/** The size of the commit pool is `maxConnections` divided by this number. */
const CONNECTIONS_PER_COMMITTER = 4

/** The local notifiers of this process by store id (invariant 2). The map is created for the first backend layer. */
let localNotifiers: RcMap.RcMap<string, LocalNotifier> | undefined

const acquireLocalNotifier = (storeId: string): Effect.Effect<LocalNotifier, never, Scope.Scope> => {
  localNotifiers ??= Effect.runSync(
    Scope.provide(
      RcMap.make<string, LocalNotifier, never, never>({ lookup: () => Effect.sync(() => new LocalNotifier()) }),
      Scope.makeUnsafe()
    )
  )
  return RcMap.get(localNotifiers, storeId)
}

/** The internals of a PostgreSQL backend that `transactWith` needs. */
export interface PostgresInternals {
  readonly context: PostgresContext
  readonly storeId: string
}

const internalsByBackend = new WeakMap<Backend["Service"], PostgresInternals>()

/** Returns the internals of a backend, or `undefined` if it is not a PostgreSQL backend. */
export const getInternals = (backend: Backend["Service"]): PostgresInternals | undefined =>
  internalsByBackend.get(backend)

/** Delay in milliseconds between attempts to open the first connection. */
const CONNECT_RETRY_DELAY_MILLIS = 100

const prepareOnce = async (pg: PgModule, settings: PostgresSettings): Promise<IncarnationTracker> => {
  const connection = await Connection.open(pg, settings.connection)
  try {
    const storeId = await openStore(connection, settings.schema, settings.migrate)
    const incarnations = new IncarnationTracker(settings.schema, storeId)
    await incarnations.verify(connection)
    return incarnations
  } finally {
    await connection.end()
  }
}

/**
 * Opens the first connection, checks or creates the store, and reads its identity. Retries until the connect timeout,
 * because the PostgreSQL server may still be starting.
 */
const prepare = async (pg: PgModule, settings: PostgresSettings): Promise<IncarnationTracker> => {
  const deadline = performance.now() + settings.connectTimeoutMillis
  for (;;) {
    try {
      return await prepareOnce(pg, settings)
    } catch (cause) {
      const error = toBackendError(cause, "connect")
      if (!error.isRetryable || performance.now() > deadline) throw error
      await new Promise((resolve) => setTimeout(resolve, CONNECT_RETRY_DELAY_MILLIS))
    }
  }
}

interface LayerResources {
  readonly context: PostgresContext
  readonly close: () => Promise<void>
}

const makeChangeReader = (
  readPool: Pool,
  schema: string,
  summaries: SummaryCodec,
  incarnations: IncarnationTracker
): WatchRegistryOptions["readChanges"] =>
async (partition, since) => {
  const text = `SELECT version, summary FROM ${schema}.changes_since($1, $2, $3)`
  const incarnation = incarnations.current
  const rows = await readPool.execute([{ text, values: [bytea(partition), String(since), incarnation] }])
  if (incarnation !== incarnations.current) throw incarnationEndedError()
  // A partition without commits has no row, and its version is 0.
  const versions = rows.length === 0 ? [0n] : rows.map(([version]) => BigInt(version!))
  const events = rows.slice(1).map(([, summary], index) => ({
    previousVersion: versions[index]!,
    version: versions[index + 1]!,
    summary: summaries.decode(summary!)
  }))
  return { newestVersion: versions.at(-1)!, events: versions[0] === since ? events : undefined }
}

const makeResources = (
  pg: PgModule,
  settings: PostgresSettings,
  incarnations: IncarnationTracker,
  log: DriverLog
): LayerResources => {
  const { storeId, versionCache } = incarnations
  const schema = Literals.identifier(settings.schema)
  const open = async () => incarnations.admit(await Connection.open(pg, settings.connection))
  const commitPool = new Pool(Math.max(1, Math.floor(settings.maxConnections / CONNECTIONS_PER_COMMITTER)), open)
  const readPool = new Pool(
    Math.max(1, settings.maxConnections - 1 - Math.floor(settings.maxConnections / CONNECTIONS_PER_COMMITTER)),
    open
  )
  const summaries = new SummaryCodec(storeId)
  const committer = new GroupCommitter({
    pool: commitPool,
    schema,
    storeId,
    summaries,
    incarnations,
    versionCache,
    onCommit: (partition, event) => {
      watches.of(partition)?.record(event)
      readPool.recordCommit()
    }
  })
  const listener = new NotificationListener(storeId, {
    open: () => Connection.open(pg, settings.listen),
    execute: (statement) => commitPool.execute([statement]),
    summaries,
    watchesOf: (partition) => watches.of(partition)!,
    onNotification: () => readPool.recordCommit()
  })
  const watches: WatchRegistry = new WatchRegistry({
    readChanges: makeChangeReader(readPool, schema, summaries, incarnations),
    subscribe: (partition) => listener.subscribe(partition),
    isListening: (partition) => listener.isListening(partition)
  })
  const snapshots = new SnapshotManager(schema, readPool, commitPool, incarnations)
  incarnations.timeline.listen(() => {
    log.warn("the server was restarted or replaced, or the store was restored. Cached data was discarded")
    listener.reconnect()
    watches.rewind()
  })
  const context: PostgresContext = {
    schema,
    readPool,
    snapshots,
    incarnations,
    versionCache,
    summaries,
    committer,
    watches,
    log,
    isClosed: false
  }
  return {
    context,
    close: async () => {
      context.isClosed = true
      watches.close(closedError())
      readPool.abort(closedError())
      await Promise.all([readPool.close(), listener.close(), committer.drain()])
      await commitPool.close()
    }
  }
}

/** Loads `pg`, connects, checks or creates the store, and returns a backend that is valid until the scope closes. */
export const make = (
  settings: PostgresSettings,
  importModule: () => Promise<PgModule>
): Effect.Effect<Backend["Service"], BackendError, Scope.Scope> =>
  Effect.gen(function*() {
    const pg = yield* load(importModule)
    const log = yield* makeDriverLog("PostgresBackend")
    const incarnations = yield* Effect.tryPromise({
      try: () => prepare(pg, settings),
      catch: (cause) => toBackendError(cause, "connect")
    })
    const { context } = yield* Effect.acquireRelease(
      Effect.sync(() => makeResources(pg, settings, incarnations, log)),
      ({ close }) => Effect.promise(close)
    )
    const { storeId, timeline } = incarnations
    const beginTransaction = begin(context)
    const backend = Backend.of({
      name: "postgres",
      processId: globalThis.crypto.getRandomValues(new Uint8Array(16)),
      commitCanBeUnknown: true,
      isRemote: true,
      begin: beginTransaction,
      directory: Directory.make(beginTransaction),
      notifier: yield* acquireLocalNotifier(storeId),
      timeline,
      advanceVersion: (version) => {
        const sequence = `${context.schema}.version`
        const text = `SELECT setval($1, GREATEST(last_value, $2)) FROM ${sequence}`
        return Effect.promise(async () =>
          void await context.readPool.execute([{ text, values: [sequence, String(version)] }])
        )
      }
    })
    internalsByBackend.set(backend, { context, storeId })
    return backend
  })
