/** A definition with a history, in several application versions. */
import { Effect, Layer, Schedule, Schema } from "effect"
import { Admin, DgenServer, Tenant } from "effect-dgen"
import type { PageOptions } from "../../../../src/internal/tools/admin/servers/detail.ts"
import type { HistoryRow } from "../../../../src/internal/tools/admin/servers/history.ts"
import { startConsumer } from "../../startConsumer.ts"

export class Refused extends Schema.TaggedError<Refused>()("Refused", {}) {}

export const at = { tuid: ["ada"] }

const options = {
  hosted: true,
  state: Schema.Int,
  messages: {
    /** Refuses a negative amount, and leaves the state unchanged for 0. */
    Add: DgenServer.call({ payload: Schema.Int, error: Refused, transactional: true }),
    Put: DgenServer.cast({ payload: Schema.Int }),
    Note: DgenServer.info({ payload: Schema.Int }),
    Pay: DgenServer.call({ payload: { text: Schema.String, card: Schema.Redacted(Schema.String) } }),
    /** Crashes until the given attempt. */
    Flaky: DgenServer.call({ payload: Schema.Int }),
    /** Holds the lock for the given number of seconds, or crashes for 0. */
    Hold: DgenServer.call({ payload: Schema.Int, locks: true }),
    Close: DgenServer.call()
  }
} as const

export class Identity extends DgenServer.Service<Identity>()("Till", options) {}

export const till = (history: number) => {
  const Till = DgenServer.Service<Identity>()("Till", { ...options, history })
  const behaviour = Till.behaviour({
    init: Effect.succeed(0),
    handlers: {
      Add: (amount, sum) => amount < 0 ? Effect.fail(new Refused()) : DgenServer.reply(undefined, sum + amount),
      Put: (amount, sum) => DgenServer.noReply(sum + amount),
      Note: (_, sum) => DgenServer.noReply(sum),
      Pay: (_, sum) => DgenServer.reply(undefined, sum + 1),
      Flaky: (until, sum, { attempt }) => attempt < until ? Effect.die("flaky") : DgenServer.reply(undefined, sum),
      Hold: (_, sum) => DgenServer.lock(sum),
      Close: () => DgenServer.reply(undefined, DgenServer.terminate)
    }
  })
  const locked = Till.layerLocked({
    Hold: (seconds, sum) =>
      seconds === 0 ? Effect.die("broken") : Effect.as(Effect.sleep(seconds * 1_000), DgenServer.reply(undefined, sum))
  })
  return {
    Till,
    behaviour,
    addTx: (amount: number) => behaviour.callTx("Add", amount, at),
    /** Runs a host until the scope closes, and returns a client. */
    host: (overrides: DgenServer.HostOptions = {}) => {
      const host = Till.layerHost(behaviour, {
        restart: Schedule.forever,
        deadLetterThreshold: 3,
        lockTimeout: "1 minute",
        ...overrides
      })
      return Effect.andThen(Layer.build(Layer.fresh(Layer.provide(host, locked))), Till.client(at))
    },
    start: Effect.provide(startConsumer(Till, behaviour, { ...at, lockTimeout: "1 minute" }), locked)
  }
}

export const historyPage = (options?: PageOptions) => Tenant.transact(Admin.servers.history("Till", at.tuid, options))

export const shown = ({ payload }: HistoryRow) => payload._tag === "Shown" ? payload.value : payload._tag

/** The entries, oldest first, as "tag payload outcome attempts". */
export const summary = Effect.map(
  historyPage({ limit: 200 }),
  ({ items }) => items.map((row) => `${row.tag} ${shown(row)} ${row.outcome} ${row.attempts}`).reverse()
)
