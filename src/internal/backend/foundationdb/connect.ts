/** Connects a backend layer to its cluster, or explains why that has failed. */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import * as Schedule from "effect/Schedule"
import type { BackendError } from "../../../BackendError.ts"
import { systemClock } from "../../base/platform/effectInternals.ts"
import { backendError } from "../shared/errors.ts"
import { CLUSTER_VERSION_CHANGED, isFdbError, TIMED_OUT, toBackendError } from "./errors.ts"
import type { FdbModule } from "./fdbModule.ts"
import { type FoundationDbSession, type FoundationDbSettings, openSession } from "./session.ts"
import { probeVersions, type Versions } from "./versionProbe.ts"

const RETRY_DELAY_MILLIS = 50

/** A special key that the client resolves locally: the cluster's name and id, then `@` and the coordinators. */
const CONNECTION_STRING = Buffer.from("\xff\xff/connection_string", "latin1")

/** The codes for a cluster file that is missing, unreadable, too large or malformed. */
const CLUSTER_FILE_CODES = new Set([1511, 1513, 1515, 1516, 2104])

const describeClusterFile = ({ clusterFile }: FoundationDbSettings): string =>
  clusterFile ?? "the default cluster file (FDB_CLUSTER_FILE or the system default)"

const toConnectError = (cause: unknown, settings: FoundationDbSettings): BackendError => {
  if (!isFdbError(cause) || !CLUSTER_FILE_CODES.has(cause.code)) return toBackendError(cause, "read")
  return backendError(
    "InvalidArgument",
    `FoundationDbBackend.layer: ${cause.message} (${cause.code}): check ${describeClusterFile(settings)}. It must ` +
      "contain a line such as description:id@127.0.0.1:4500, copied from one of the cluster's servers",
    { cause, code: cause.code }
  )
}

const adviceOnSilence = ({ client, cluster }: Versions): string => {
  const checkCluster =
    "Check that the cluster is running (fdbcli --exec status) and that the file lists its coordinators"
  if (client === undefined) return `${checkCluster}. The client library must have the cluster's minor version`
  if (cluster === undefined) return `${checkCluster}. The client library has version ${client}, and so must the cluster`
  if (cluster === client) return checkCluster
  return `The client library has version ${client}, but the cluster has version ${cluster}. Install the client library ` +
    `${cluster}, or check that FDB_NETWORK_OPTION_EXTERNAL_CLIENT_DIRECTORY contains it`
}

const acquireSession = (fdb: FdbModule, settings: FoundationDbSettings) =>
  Effect.acquireRelease(
    Effect.try({ try: () => openSession(fdb, settings), catch: (cause) => toConnectError(cause, settings) }),
    (session) => session.close
  )

/** Waits for a read version. Returns the cluster's name and id, which are the same in all of its cluster files. */
const readClusterName = (session: FoundationDbSession, settings: FoundationDbSettings) =>
  session.readOnce((snapshot) =>
    snapshot.getReadVersion().then(() => snapshot.get(CONNECTION_STRING)).then(
      (value) => value === undefined ? describeClusterFile(settings) : Buffer.from(value).toString().split("@")[0]!,
      (cause) => Promise.reject(toConnectError(cause, settings))
    )
  )

const failWithoutResponse = Effect.fnUntraced(function*(fdb: FdbModule, settings: FoundationDbSettings) {
  const dial = (clusterFile: string) =>
    acquireSession(fdb, { ...settings, clusterFile }).pipe(
      Effect.flatMap((session) => readClusterName(session, settings)),
      Effect.scoped
    )
  const versions = yield* probeVersions(settings.clusterFile, dial)
  return yield* backendError(
    "Unavailable",
    `FoundationDbBackend.layer: no cluster responded within ${settings.connectTimeoutMillis} ms using ` +
      `${describeClusterFile(settings)}. ${adviceOnSilence(versions)}`,
    { code: TIMED_OUT }
  )
})

/**
 * Opens a session until the scope closes, and waits for the cluster's first response. Fails with `InvalidArgument` if
 * the cluster file is unusable, and with `Unavailable` after the connect timeout.
 */
export const connect = Effect.fnUntraced(function*(fdb: FdbModule, settings: FoundationDbSettings) {
  const session = yield* acquireSession(fdb, settings)
  let lastRefusal: BackendError | undefined
  const recordFailure = (error: BackendError) => {
    // A client with several libraries fails its first request when it has chosen one of them.
    const isFromClient = error.reason.code === TIMED_OUT || error.reason.code === CLUSTER_VERSION_CHANGED
    if (!isFromClient) lastRefusal = error
  }
  const cluster = yield* readClusterName(session, settings).pipe(
    Effect.tapError((error) => Effect.sync(() => recordFailure(error))),
    Effect.retry({ schedule: Schedule.spaced(RETRY_DELAY_MILLIS), while: (error) => error.isRetryable }),
    Effect.timeoutOrElse({
      duration: settings.connectTimeoutMillis,
      orElse: () => lastRefusal ?? failWithoutResponse(fdb, settings)
    }),
    // The cluster does not follow a test's clock.
    Effect.provideService(Clock.Clock, systemClock)
  )
  return { session, cluster }
})
