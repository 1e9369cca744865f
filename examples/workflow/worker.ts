/** A worker process. Worker 1 runs the first version, and waits to be killed after an order's first step. */
import { Console, Effect, Layer, References } from "effect"
import { engineLayer, OrderWorker, Services, Unavailable } from "./order.ts"

const [filename, name] = process.argv.slice(2)

const print = (action: string) => Console.log(`  ${name}: ${action}`)

// A real service gets the key, for example in the header `Idempotency-Key`, and remembers it for all workers.
const keys = new Set<string>()
const service = {
  perform: (action: string, key: string) => Effect.andThen(Effect.sync(() => keys.add(key)), print(action)),
  wasPerformed: (key: string) => Effect.sync(() => keys.has(key))
}

// The address service is down for its first request.
let requests = 0
const checkAddress = (orderId: string) =>
  Effect.suspend(() => ++requests === 1 ? new Unavailable() : print(`check the address for order ${orderId}`))

// Worker 1 hangs just before it sends the charge, and tells its parent. It keeps its lease until it is killed.
const awaitKill = Effect.promise(() => new Promise<void>(() => process.send!("paused")))
const hangAtCharge = (action: string, key: string) =>
  action.startsWith("charge") ? awaitKill : service.perform(action, key)

const ServicesLive = Layer.succeed(
  Services,
  name === "worker 1" ? { ...service, perform: hangAtCharge } : { ...service, checkAddress }
)

const App = OrderWorker.pipe(Layer.provide([ServicesLive, engineLayer(filename!)]))

// The worker runs until its parent disconnects.
const disconnected = Effect.callback<void>((resume) => void process.once("disconnect", () => resume(Effect.void)))

// The log level hides the lines about the killed worker's lease and the failed orders.
await Effect.runPromise(
  Effect.race(Layer.launch(App), disconnected).pipe(Effect.provideService(References.MinimumLogLevel, "Fatal"))
)
