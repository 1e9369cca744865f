/** The processes of a run: hosts, senders and the subscriber. Each continues its work after a crash. */
import { Cause, Clock, Effect, Exit, Layer, Option, Random, Stream } from "effect"
import { Tenant } from "effect-dgen"
import type { World } from "../../../../src/testing/Simulation.ts"
import { retryOnBackendError } from "../retry.ts"
import { Application, isIndexed } from "./application.ts"
import type { Run, Sent } from "./journal.ts"
import { type Definition, has, type Host, type Send, type Sender, type Server } from "./plan.ts"

export const TENANT = "generated"

export const inTenant = <A, E, R>(effect: Effect.Effect<A, E, R>) =>
  effect.pipe(Effect.provide(Tenant.layer([TENANT])), Effect.retry(retryOnBackendError))

export const RESTART = { restart: true }

/** Starts a host at its time, and ends it at its time if it has one. */
export const deploy = Effect.fnUntraced(function*(world: World, run: Run, host: Host, index: number) {
  const { end, options, startMillis, version } = host
  const endMillis = (yield* Clock.currentTimeMillis) + (end?.millis ?? Infinity)
  yield* Effect.sleep(startMillis)
  const untilEnd = Effect.flatMap(Clock.currentTimeMillis, (now) => Effect.sleep(Math.max(0, endMillis - now)))
  const program = Effect.provide(
    end?.isKill ? Effect.never : untilEnd,
    new Application(run, version).layerHost(options)
  )
  const process = yield* world.spawn(`host ${index}, version ${version}`, inTenant(program), { restart: !end?.isKill })
  if (end !== undefined) yield* end.isKill ? Effect.andThen(untilEnd, process.kill) : process.exit
  return process
})

/** Records the keys of an index, in the order of commits. */
export const find = (application: Application, definition: Definition) =>
  !isIndexed(definition, application.version) ? Effect.void : Tenant.transact(
    Effect.flatMap(application.classOf(definition).find("key"), ({ items }) => {
      const keys = items.map(({ key, tuid }) => [key[0] as number, tuid[0] as number] as const)
      return application.run.record({ kind: "found", definition: definition.name, keys })
    })
  )

/** Errors that promise that the message has no effect. */
const REFUSALS = new Set(["Overloaded", "QueueFull", "UniqueViolation", "Locked", "MessageRemoved"])

const sendOnce = Effect.fnUntraced(function*(application: Application, { copies, message, way }: Send) {
  const { id, lock, server } = message
  const client = yield* application.client(server)
  const key = copies > 0 ? { idempotencyKey: id } : {}
  if (way === "cast") return yield* client.cast(application.castTagOf(id), id, key)
  if (way === "callTx") return yield* Tenant.transact(application.callTx(id))
  if (way !== "priority") return yield* client.call(lock ? "Lock" : "Call", id, { ...key, timeout: 8_000 })
  // The plan has priority calls only for senders that are hosts.
  const hosted = application.classOf(server.definition).hosted({ tuid: [server.id] })
  return yield* (yield* hosted as Effect.Effect<Effect.Success<typeof hosted>>).priorityCall("Urgent", id)
})

/** Sends all copies of a message, some of them concurrently, and records what the sender learns. */
export const send = Effect.fnUntraced(function*(application: Application, planned: Send) {
  const [{ run }, { copies, message: { id, server }, way }] = [application, planned]
  if (way === "find") return yield* Effect.ignore(find(application, server.definition))
  const [startEpoch, { storeEpoch }] = [run.epochs[server.id]!, run]
  const sent: Sent = { startTime: run.tick(), startEpoch, way, hasCopies: copies > 1, replies: [] }
  run.sent.set(id, sent)
  const sendCopy = Effect.map(Effect.exit(sendOnce(application, planned)), (exit) => {
    if (Exit.isSuccess(exit)) {
      if (!run.isDurableSince(storeEpoch)) return void run.reached.add(`${id} may be undone`)
      sent.acknowledged ??= { time: run.tick(), epoch: run.epochs[server.id]! }
      if (exit.value !== undefined) sent.replies.push(exit.value)
      return
    }
    const error = Option.getOrUndefined(Exit.findErrorOption(exit))
    if (error === undefined) run.problems.push(`the sender of ${id} got a defect: ${Cause.pretty(exit.cause)}`)
    else run.reached.add(error._tag)
    sent.isRefused = copies <= 1 && REFUSALS.has(error?._tag ?? "") && run.isDurableSince(storeEpoch)
  })
  yield* Effect.replicateEffect(sendCopy, Math.max(1, copies), { concurrency: 2 })
})

/** After a crash, a sender continues with its next burst. */
export const makeSender = (run: Run, { bursts, role, version }: Sender) => {
  const [application, remaining] = [new Application(run, version, role), [...bursts]]
  const sendAll = Effect.gen(function*() {
    while (remaining.length > 0) {
      yield* Effect.forEach(remaining.shift()!, (planned) => send(application, planned), { concurrency: "unbounded" })
      yield* Effect.sleep((yield* Random.next) ** 2 * 3_000)
    }
  })
  const layer = { host: application.layerHost(), guest: application.layerGuest(), client: Layer.empty }[role]
  return inTenant(Effect.provide(sendAll, layer as ReturnType<Application["layerHost"]>))
}

/** Subscribes to the states and follows the events of the servers with subscriptions. */
export const makeSubscriber = (run: Run) => {
  const application = new Application(run, run.plan.version)
  const cursors = new Map<Server, string>()
  const subscribe = Effect.fnUntraced(function*(server: Server) {
    const { changes, events } = yield* application.client(server)
    const follow = Stream.suspend(() => events({ cursor: cursors.get(server) })).pipe(
      Stream.runForEach(({ cursor, event }) =>
        Effect.sync(() => {
          cursors.set(server, cursor)
          run.followed[server.id]!.push(event)
        })
      ),
      Effect.catchTag("CursorExpired", () => Effect.sync(() => cursors.delete(server))),
      Effect.forever
    )
    const watch = Stream.runForEach(changes, (state) => Effect.sync(() => run.states[server.id]!.push(state)))
    yield* Effect.all([watch, has(server, "events") ? follow : Effect.void], { concurrency: "unbounded" })
  })
  const servers = run.plan.servers.filter((server) => has(server, "subscriptions"))
  return inTenant(Effect.forEach(servers, subscribe, { concurrency: "unbounded" }))
}
