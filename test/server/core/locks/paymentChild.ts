/**
 * A child process that runs the order server of `paymentServer.ts`. Its fake bank records charges as files.
 */
import { Effect, Layer, References } from "effect"
import { SqliteBackend, Tenant } from "effect-dgen"
import * as fs from "node:fs"
import * as path from "node:path"
import { behaviour, Order, OrderLocked, Payments } from "./paymentServer.ts"

/** `hangAt` selects where the process hangs: before the charge, after it, or never. */
const [filename, folder, hangAt] = process.argv.slice(2) as [string, string, "before" | "after" | "never"]

const maybeHang = (when: typeof hangAt) =>
  when === hangAt
    ? Effect.andThen(Effect.sync(() => process.send!("hangs")), Effect.never)
    : Effect.void

const Bank = Layer.succeed(Payments, {
  find: () => Effect.undefined,
  charge: Effect.fnUntraced(function*(key, cents) {
    fs.appendFileSync(path.join(folder, "requests"), `${key}\n`)
    yield* maybeHang("before")
    const charged = path.join(folder, `charged ${encodeURIComponent(key)}`)
    if (!fs.existsSync(charged)) fs.writeFileSync(charged, String(cents), { flag: "wx" })
    yield* maybeHang("after")
    return `receipt for ${fs.readFileSync(charged, "utf8")}`
  })
})

const program = Effect.gen(function*() {
  // Each process applies its own timeout. The one that hangs must not break its lock and charge again before it is killed.
  const lockTimeout = hangAt === "never" ? "1 second" : "1 hour"
  yield* Order.start(behaviour, { tuid: ["order", 1], lockTimeout })
  process.send!("ready")
  return yield* Effect.never
})

process.once("disconnect", () => process.exit(1))

await Effect.runPromise(program.pipe(
  Effect.scoped,
  Effect.provide(OrderLocked.pipe(Layer.provide(Bank))),
  Effect.provide(Tenant.layer(["payment"]).pipe(Layer.provide(SqliteBackend.layer({ filename })))),
  Effect.provideService(References.MinimumLogLevel, "None")
))
