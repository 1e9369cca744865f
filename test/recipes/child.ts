/**
 * Child process that runs one application version of a recipe. It hosts the server and sends the messages that the test
 * requests.
 */
import { Effect, Exit, Layer, References } from "effect"
import { SqliteBackend, Tenant } from "effect-dgen"
import { recipes } from "./definitions.ts"

const [filename, recipe, version] = process.argv.slice(2) as [string, string, "old" | "new"]
const { host, definition } = recipes[recipe]![version]()

interface ClientRequest {
  readonly requestId: number
  readonly method: "call" | "cast" | "castLater"
  readonly tag: string
  readonly args: ReadonlyArray<unknown>
}

const program = Effect.gen(function*() {
  const client = yield* definition.client({ tuid: ["recipe"] }) as Effect.Effect<any>
  const handleRequest = ({ args, method, requestId, tag }: ClientRequest) =>
    Effect.flatMap(
      Effect.exit(client[method](tag, ...args) as Effect.Effect<unknown>),
      (exit) =>
        Effect.sync(() =>
          process.send!({
            requestId,
            ...(Exit.isSuccess(exit) ? { value: exit.value } : { failed: String(exit.cause) })
          })
        )
    )
  const run = yield* Effect.context<never>()
  process.on("message", (request: ClientRequest) => Effect.runForkWith(run)(handleRequest(request)))
  process.send!({ ready: true })
  return yield* Effect.callback<never>((_resume) => {
    process.once("disconnect", () => process.exit(0))
  })
})

const store = Tenant.layer(["recipes"]).pipe(Layer.provide(SqliteBackend.layer({ filename })))
const hosted = host.pipe(Layer.provideMerge(store)) as Layer.Layer<any>

await Effect.runPromise(
  program.pipe(Effect.provide(hosted), Effect.provideService(References.MinimumLogLevel, "Fatal")) as Effect.Effect<
    never
  >
)
