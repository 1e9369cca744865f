/** Child process of the linearizability test: `node child.ts <store> <root> <role> <version>`. It executes requests. */
import { Cause, Effect, FiberSet, Layer, Logger, Option, Stream } from "effect"
import { Tenant } from "effect-dgen"
import { CurrentAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import { backendOf } from "../../server/hosting/shared.ts"
import { prefixOf } from "./checker.ts"
import * as Lists from "./lists.ts"
import { behaviour, HostedList, type Request, type Response, StartedList } from "./lists.ts"

const [, , store, root, role, version] = process.argv
const { behaviour: versioned, VersionedList } = Lists.makeVersioned(Number(version) as Lists.Version)
const servers = [...Array(Lists.SERVERS).keys()]
const hosted = HostedList.behaviour(behaviour)

/** The yield lets concurrent transactions overlap on SQLite too. */
const callTx = Effect.fnUntraced(function*(server: number, value: number | undefined) {
  const address = { tuid: [server] }
  const reply = yield* value === undefined ? hosted.callTx("Read", address) : hosted.callTx("Append", value, address)
  yield* Effect.yieldNow
  return { ...reply, isShared: (yield* CurrentAttempt).earlier !== undefined }
}, Tenant.transact)

const startHost = Effect.gen(function*() {
  const host = yield* Layer.build(Layer.merge(HostedList.layerHost(hosted), VersionedList.layerHost(versioned)))
  return [
    ...yield* Effect.forEach(
      servers.slice(0, Lists.STARTED_SERVERS),
      (server) => StartedList.start(StartedList.behaviour(behaviour), { tuid: [server] })
    ),
    ...yield* Effect.forEach(
      servers.slice(Lists.STARTED_SERVERS),
      (server) =>
        Effect.provide(
          (server < Lists.FIRST_VERSIONED ? HostedList : VersionedList as unknown as typeof HostedList).hosted({
            tuid: [server]
          }),
          host
        )
    )
  ]
})

const serve = Effect.gen(function*() {
  const handles = role === "host" ? yield* startHost : []
  if (role === "guest") {
    yield* Layer.build(Layer.merge(HostedList.layerInline(hosted), VersionedList.layerInline(versioned)))
  }
  const clients = yield* Effect.forEach(servers, (server) => Lists.clientOf(server, VersionedList))
  const execute = Effect.fnUntraced(function*({ idempotencyKey, route, server, timeoutMillis, value }: Request) {
    if (route === "state") return { list: prefixOf(Lists.listOf(yield* clients[server]!.state)) }
    if (route === "changes") {
      return { list: prefixOf(Lists.listOf(Option.getOrThrow(yield* Stream.runHead(clients[server]!.changes)))) }
    }
    if (route === "callTx") return yield* callTx(server, value)
    const options = { timeout: timeoutMillis, ...idempotencyKey === undefined ? {} : { idempotencyKey } }
    const { call } = (route === "client" ? clients : handles)[server]!
    const send = route === "priority" ? handles[server]!.priorityCall : call
    return yield* value === undefined ? send("Read", undefined, options) : send("Append", value, options)
  })
  const respond = (response: Response) => process.send!(response)
  const run = yield* FiberSet.makeRuntime<Tenant.Tenant>()
  process.on("message", (request: Request) =>
    run(Effect.matchCause(execute(request), {
      onSuccess: (reply) => respond({ id: request.id, ...reply }),
      onFailure: (cause) => respond({ id: request.id, error: String(Cause.squash(cause)) })
    })))
  process.send!("ready")
  return yield* Effect.never
})

process.once("disconnect", () => process.exit())
await Effect.runPromise(serve.pipe(
  Effect.scoped,
  Effect.provide(Layer.provide(Tenant.layer(Lists.TENANT), backendOf(store!, root!))),
  Effect.provide(Logger.layer([]))
))
