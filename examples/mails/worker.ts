/**
 * A process of the shop. Its mail service tells the process that started it of each mail; the one that is told to be `slow`
 * says that it begins, and never comes to send.
 */
import { Effect, Layer, References } from "effect"
import { CustomerHost, Mailer, tenantLayer } from "./shop.ts"

const [filename, mode] = process.argv.slice(2) as [string, "hang" | "send"]

const notifyParent = (message: object) => Effect.sync(() => void process.send!(message))

const MailerLive = Layer.succeed(Mailer, {
  send: (mail) => mode === "hang" ? Effect.andThen(notifyParent({ sending: mail }), Effect.never) : notifyParent({ sent: mail })
})

const awaitShutdown = Effect.callback<void>((resume) => {
  process.once("message", () => resume(Effect.void))
  process.send!({ ready: true })
})

await Effect.runPromise(
  awaitShutdown.pipe(
    Effect.provide(CustomerHost.pipe(Layer.provide(MailerLive))),
    Effect.provide(tenantLayer(filename)),
    // that the other process has gone silent is told as a warning
    Effect.provideService(References.MinimumLogLevel, "Error")
  )
)
process.disconnect()
