/**
 * A worker process of the shop. Its fake email service reports each email to the parent process. In `hang` mode it
 * reports that it is about to send the first email, and then hangs.
 */
import { Effect, Layer, References } from "effect"
import { CustomerHost, Mailer, tenantLayer } from "./shop.ts"

const [filename, mode] = process.argv.slice(2) as [string, "hang" | "send"]

const notifyParent = (message: object) => Effect.sync(() => void process.send!(message))

// An action runs again if its worker stalls for longer than the lease, so the service ignores an id that it has seen.
const sentIds = new Set<string>()

const MailerLive = Layer.succeed(Mailer, {
  send: Effect.fnUntraced(function*(mail) {
    if (mode === "hang") return yield* Effect.andThen(notifyParent({ sending: mail }), Effect.never)
    if (sentIds.has(mail.id)) return
    sentIds.add(mail.id)
    yield* notifyParent({ sent: mail })
  })
})

const awaitShutdown = Effect.callback<void>((resume) => {
  process.once("message", () => resume(Effect.void))
  process.send!({ ready: true })
})

await Effect.runPromise(
  awaitShutdown.pipe(
    Effect.provide(CustomerHost.pipe(Layer.provide(MailerLive))),
    Effect.provide(tenantLayer(filename)),
    // Hide the warning that the killed worker's lease has expired.
    Effect.provideService(References.MinimumLogLevel, "Error")
  )
)
process.disconnect!()
