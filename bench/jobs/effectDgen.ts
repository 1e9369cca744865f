import { Effect, Schema } from "effect"
import { Jobs, Tenant } from "effect-dgen"
import { startApplication } from "../support/library.ts"
import type { Participant } from "../support/load.ts"
import { openCounters } from "./counters.ts"
import { type Mail, produceFor, type Settings } from "./queue.ts"

const Mails = Jobs.make("mail", {
  data: Schema.Struct({
    id: Schema.Int,
    to: Schema.String,
    uuid: Schema.optionalKey(Schema.String),
    text: Schema.optionalKey(Schema.String)
  })
})

/** With `keys`, the jobs get that many concurrency keys in turn. No limit applies to a key. */
const add = (mails: ReadonlyArray<Mail>, keys: number | undefined) => {
  const optionsOf = (mail: Mail) => keys === undefined ? undefined : { concurrencyKey: mail.id % keys }
  const first = mails[0]!
  if (mails.length === 1) return Effect.asVoid(Mails.add(first.uuid ?? first.id, first, optionsOf(first)))
  return Effect.asVoid(Mails.addAll(mails.map((mail) => ({ id: mail.id, data: mail, ...optionsOf(mail) }))))
}

export const start = async (settings: Settings & { readonly keys?: number }): Promise<Participant> => {
  const { batchSize, concurrency, keys, url } = settings
  const counters = openCounters(settings)
  const handle = (count: number) => Effect.sync(() => counters.increase("handled", count))
  const worker = batchSize === 1
    ? Mails.layerWorker(() => handle(1), { concurrency })
    : Mails.layerBatchWorker((jobs) => handle(jobs.length), { concurrency, maxJobs: batchSize })
  const runtime = await startApplication(url, worker)
  return produceFor(settings, counters, {
    add: (mails) => runtime.runPromise(Tenant.transact(add(mails, keys))),
    countFinished: async () => (await runtime.runPromise(Tenant.transact(Mails.counts))).finished
  })
}
