/**
 * Child process that runs one application version of a recipe. It hosts the server and sends the messages that the test
 * requests.
 */
import { Effect, Exit, Layer, References } from "effect"
import { SqliteBackend, Tenant, Tuple } from "effect-dgen"
import { hash } from "../../../src/internal/queue/readyIndex.ts"
import { Membership } from "../../../src/internal/server/hosting/membership.ts"
import { place } from "../../../src/internal/server/hosting/placement.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { recipes } from "./definitions.ts"

const [filename, recipe, version] = process.argv.slice(2) as [string, string, "old" | "new" | "sender"]
const { host, definition } = recipes[recipe]![version === "old" ? "old" : "new"]()

interface ClientRequest {
  readonly requestId: number
  readonly server: number
  readonly method: "call" | "cast" | "castLater" | "priorityCast" | "placement"
  readonly tag: string
  readonly args: ReadonlyArray<unknown>
}

const program = Effect.gen(function*() {
  const membership = Membership.of(yield* CurrentTenant)
  const placement = (server: number) => {
    const { hostIds, selfId } = membership.liveHosts("Recipe")
    return { hosts: hostIds.length, isPreferred: place(selfId, hostIds).isPreferred(hash(Tuple.pack([server]))) }
  }
  const perform = ({ args, method, server, tag }: ClientRequest) =>
    method === "placement" ? Effect.sync(() => placement(server)) : Effect.flatMap(
      definition[version === "sender" ? "client" : "hosted"]({ tuid: [server] }) as Effect.Effect<any>,
      (client) => client[method](tag, ...args) as Effect.Effect<unknown>
    )
  const handleRequest = ({ requestId }: ClientRequest, work: Effect.Effect<unknown>) =>
    Effect.flatMap(
      Effect.exit(work),
      (exit) =>
        Effect.sync(() =>
          process.send!({
            requestId,
            ...(Exit.isSuccess(exit) ? { value: exit.value } : { failed: String(exit.cause) })
          })
        )
    )
  const run = yield* Effect.context<never>()
  process.on("message", (request: ClientRequest) => Effect.runForkWith(run)(handleRequest(request, perform(request))))
  process.send!({ ready: true })
  return yield* Effect.callback<never>((_resume) => {
    process.once("disconnect", () => process.exit(0))
  })
})

const store = Tenant.layer(["recipes"]).pipe(Layer.provide(SqliteBackend.layer({ filename })))
const hosted = (version === "sender" ? store : host.pipe(Layer.provideMerge(store))) as Layer.Layer<any>

await Effect.runPromise(
  program.pipe(Effect.provide(hosted), Effect.provideService(References.MinimumLogLevel, "Fatal")) as Effect.Effect<
    never
  >
)
