/** A process of the chaos test: `node child.ts <assignment as JSON>`. It reports every result to its parent. */
import { Cause, Deferred, Effect, Exit, Layer, Logger, Schedule, Scope } from "effect"
import { BackendError, PostgresBackend, Tenant } from "effect-dgen"
import { Client } from "pg"
import { SeededRandom } from "../../../../src/internal/backend/memory/simulation/random.ts"
import type { Assignment, ChildEvent, Command, Message } from "./protocol.ts"
import { Account, ACCOUNTS, hostLayer, recordTx, SHUTDOWN_GRACE_MILLIS, tenantLayer } from "./workload.ts"

const { name, role, seed, url }: Assignment = JSON.parse(process.argv[2]!)

const CALL_TIMEOUTS_MILLIS = [300, 1_000, 5_000]
const MAX_DELAY_MILLIS = 200

/** How much later than its timeout a call may end, and how much later than `shutdownGrace` a process may close. */
const CALL_SLACK_MILLIS = 1_500
const CLOSE_SLACK_MILLIS = 10_000
const TICK_MILLIS = 100

const report = (event: ChildEvent): void => void process.send!(event)

/**
 * Reports a problem if `effect` is still running after `millis`. Time is counted in ticks of a timer, so a stall of this
 * process counts as one tick.
 */
const assertEndsWithin = <A, E, R>(millis: number, text: string, effect: Effect.Effect<A, E, R>) =>
  Effect.suspend(() => {
    let ticksLeft = Math.ceil(millis / TICK_MILLIS)
    const timer = setInterval(() => --ticksLeft === 0 && report({ _tag: "Problem", text }), TICK_MILLIS)
    return Effect.ensuring(effect, Effect.sync(() => clearInterval(timer)))
  })

const clientOf = ({ account }: Message) => Account.client({ tuid: [account] })

const call = Effect.fnUntraced(
  function*(tag: "Append" | "Order", message: Message, random: SeededRandom, idempotencyKey?: string) {
    const timeout = CALL_TIMEOUTS_MILLIS[random.between(0, CALL_TIMEOUTS_MILLIS.length - 1)]!
    const options = { timeout, ...idempotencyKey === undefined ? {} : { idempotencyKey } }
    return yield* assertEndsWithin(
      timeout + CALL_SLACK_MILLIS,
      `the call ${message.id} did not end within its timeout of ${timeout} ms`,
      (yield* clientOf(message)).call(tag, message.id, options)
    )
  }
)

/** Inserts a row and sends the message in one transaction of the application. */
const deposit = (message: Message) =>
  Effect.acquireUseRelease(
    Effect.sync(() =>
      new Client({ connectionString: url, connectionTimeoutMillis: 3_000, query_timeout: 3_000 }).on("error", () => {})
    ),
    Effect.fnUntraced(function*(client) {
      yield* Effect.tryPromise(() => client.connect())
      yield* Effect.tryPromise(() => client.query(`BEGIN; INSERT INTO deposits VALUES ('${message.id}')`))
      yield* PostgresBackend.transactWith(client, recordTx(message))
      yield* Effect.tryPromise(() => client.query("COMMIT"))
    }),
    (client) => Effect.sync(() => void client.connection.stream.destroy())
  )

type Send = (message: Message, random: SeededRandom) => Effect.Effect<number | void, unknown, Tenant.Tenant>

/** The ways to send a message. Each has one sender in every process. */
const SENDERS: Readonly<Record<string, Send>> = {
  call: (message, random) => call("Append", message, random),
  order: (message, random) => call("Order", message, random),
  retried: (message, random) => Effect.retry(call("Append", message, random, message.id), Schedule.spaced("50 millis")),
  cast: (message) => Effect.flatMap(clientOf(message), (client) => client.cast("Record", message.id)),
  transaction: (message) => Tenant.transact(recordTx(message)),
  deposit
}

const toEvent = (kind: string, message: Message, exit: Exit.Exit<number | void, unknown>): ChildEvent => {
  if (Exit.isSuccess(exit)) return { _tag: "Acknowledged", message, position: exit.value ?? undefined }
  if (!exit.cause.reasons.every(Cause.isFailReason)) {
    return { _tag: "Problem", text: `${message.id} ended without a typed error: ${Cause.pretty(exit.cause)}` }
  }
  const error = Cause.squash(exit.cause)
  const isOneCommit = kind === "cast" || kind === "transaction"
  return {
    _tag: isOneCommit && BackendError.isBackendError(error) && !error.isMaybeCommitted ? "Rejected" : "Unknown",
    message,
    error: String(error)
  }
}

let isSending = true
const closeRequested = Deferred.makeUnsafe<void>()

const runSender = Effect.fnUntraced(function*([kind, send]: [string, Send], stream: number) {
  const random = new SeededRandom(seed, stream)
  const sender = `${kind}:${name}`
  const sendNext = Effect.fnUntraced(function*(index: number) {
    const message = { id: `${sender}:${index}`, sender, account: random.between(0, ACCOUNTS - 1) }
    report(toEvent(kind, message, yield* Effect.exit(send(message, random))))
    yield* Effect.sleep(random.between(0, kind === "deposit" ? 5 * MAX_DELAY_MILLIS : MAX_DELAY_MILLIS))
  })
  let index = 0
  yield* Effect.whileLoop({ while: () => isSending, body: () => sendNext(index++), step: () => {} })
})

const layer = role === "host"
  ? Layer.provideMerge(hostLayer((id) => report({ _tag: "Ran", id })), tenantLayer(url))
  : tenantLayer(url)

const logger = Logger.make(({ cause, logLevel, message }) => {
  const text = `${logLevel}: ${message} ${cause.reasons.length === 0 ? "" : Cause.squash(cause)}`
  report({ _tag: "Logged", text })
})

const main = Effect.gen(function*() {
  const scope = yield* Scope.make()
  // A layer fails to build while the database is unavailable, and a supervisor would start the process again.
  const context = yield* Effect.retry(
    Effect.suspend(() => {
      const attempt = Scope.forkUnsafe(scope)
      return Effect.onError(Layer.buildWithScope(Layer.fresh(layer), attempt), (cause) => {
        report({ _tag: "Logged", text: `that its layer failed to build: ${Cause.squash(cause)}` })
        return Scope.close(attempt, Exit.void)
      })
    }),
    { while: BackendError.isBackendError, schedule: Schedule.spaced("200 millis") }
  )
  yield* Effect.forEach(Object.entries(SENDERS), runSender, { concurrency: "unbounded" }).pipe(
    Effect.andThen(Effect.sync(() => report({ _tag: "StoppedSending" }))),
    Effect.provide(context),
    Effect.forkIn(scope)
  )
  yield* Deferred.await(closeRequested)
  yield* assertEndsWithin(
    SHUTDOWN_GRACE_MILLIS + CLOSE_SLACK_MILLIS,
    `the process ${name} did not close in time`,
    Scope.close(scope, Exit.void)
  )
})

process.on("disconnect", () => process.exit(1))
process.on("message", (command: Command) => {
  isSending = false
  if (command === "close") Deferred.doneUnsafe(closeRequested, Exit.void)
})
await Effect.runPromise(Effect.provide(main, Logger.layer([logger])))
// The process must exit because the library has released all its sockets and timers.
process.channel!.unref()
