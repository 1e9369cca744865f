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

const add = (mails: ReadonlyArray<Mail>) => {
  const first = mails[0]!
  if (mails.length === 1) return Effect.asVoid(Mails.add(first.uuid ?? first.id, first))
  return Effect.asVoid(Mails.addAll(mails.map((mail) => ({ id: mail.id, data: mail }))))
}

export const start = async (settings: Settings): Promise<Participant> => {
  const { batchSize, concurrency, url } = settings
  const counters = openCounters(settings)
  const handle = (count: number) => Effect.sync(() => counters.increase("handled", count))
  const worker = batchSize === 1
    ? Mails.layerWorker(() => handle(1), { concurrency })
    : Mails.layerBatchWorker((jobs) => handle(jobs.length), { concurrency, maxJobs: batchSize })
  const runtime = await startApplication(url, worker)
  return produceFor(settings, counters, {
    add: (mails) => runtime.runPromise(Tenant.transact(add(mails))),
    countFinished: async () => (await runtime.runPromise(Tenant.transact(Mails.counts))).finished
  })
}
