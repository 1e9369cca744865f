/** An operation for each path by which a tenant layer reaches its store. */
import { Effect, Layer, Schema } from "effect"
import { DgenServer, Jobs, Tenant } from "effect-dgen"
import { inTenant, otherTenantLayer, type TestServices } from "../server/support.ts"

const messages = {
  Add: DgenServer.call({ success: Schema.Int, transactional: true }),
  Bump: DgenServer.cast()
}

export class Hosted extends DgenServer.Service<Hosted>()("Hosted", { hosted: true, state: Schema.Int, messages }) {}

class Started extends DgenServer.Service<Started>()("Started", {
  state: Schema.Int,
  messages: { Add: DgenServer.call({ success: Schema.Int }) }
}) {}

export const behaviour = Hosted.behaviour({
  init: Effect.succeed(0),
  handlers: {
    Add: (_, count) => DgenServer.reply(count + 1, count + 1),
    Bump: (_, count) => DgenServer.noReply(count + 1)
  }
})

const started = Started.behaviour({
  init: Effect.succeed(0),
  handlers: { Add: (_, count) => DgenServer.reply(count + 1, count + 1) }
})

export const Mail = Jobs.make("mail", { data: Schema.Null })

export const address = { tuid: ["a"] }

type Operation = Effect.Effect<unknown, unknown, Tenant.Tenant>

export const hostedCall = Effect.map(
  Effect.flatMap(
    Layer.build(Layer.fresh(Hosted.layerHost(behaviour))),
    (host) => Effect.provide(Hosted.client(address), host)
  ),
  (client) => client.call("Add")
)

/** Each entry prepares a layer, and returns an operation of it that can be repeated. */
export const PATHS: Record<string, Effect.Effect<Operation, unknown, TestServices>> = {
  "an inline call": hostedCall,
  "a guest's call": Effect.gen(function*() {
    yield* inTenant(yield* otherTenantLayer)(hostedCall)
    yield* Layer.build(Layer.fresh(Hosted.layerInline(behaviour)))
    return (yield* Hosted.client(address)).call("Add")
  }),
  "a queued call": Effect.gen(function*() {
    yield* inTenant(yield* otherTenantLayer)(hostedCall)
    return (yield* Hosted.client(address)).call("Add")
  }),
  "a call of a started server": Effect.map(Started.start(started, address), (handle) => handle.call("Add")),
  "a cast": Effect.map(Hosted.client(address), (client) => client.cast("Bump")),
  "callTx": Effect.succeed(Tenant.transact(behaviour.callTx("Add", undefined, address))),
  "a job": Effect.sync(() => {
    let id = 0
    return Effect.suspend(() => Tenant.transact(Mail.add(id++, null)))
  }),
  "a read of a state": Effect.map(Hosted.client(address), (client) => client.state)
}
