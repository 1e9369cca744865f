/** A process that prints its work and its readiness. Each line of its input sets the error of its clock, in milliseconds. */
import { Effect, Layer } from "effect"
import { PostgresBackend, Tenant } from "effect-dgen"
import { createInterface } from "node:readline"
import { makeApplication } from "../../store/tenant/everyWork.ts"

const [url, schema, initialOffset] = process.argv.slice(2)
const realNow = Date.now
let offsetMillis = Number(initialOffset)
Date.now = () => realNow() + offsetMillis
createInterface(process.stdin).on("line", (line) => {
  offsetMillis = Number(line)
})

const print = (line: string) => process.stdout.write(`${line}\n`)
const ping = Effect.match(Tenant.ping, {
  onSuccess: () => print("ready"),
  onFailure: ({ message }) => print(`unready: ${message}`)
})

await makeApplication((work) => print(`ran ${work}`)).start.pipe(
  Effect.andThen(Effect.forever(Effect.delay(ping, 100))),
  Effect.scoped,
  Effect.provide(Layer.provide(Tenant.layer(["gate"]), PostgresBackend.layer({ url, schema }))),
  Effect.runPromise
)
