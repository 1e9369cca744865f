import { Effect, Schema } from "effect"
import { Jobs, Tenant } from "effect-dgen"
import { startApplication } from "../support/library.ts"
import type { Participant } from "../support/load.ts"
import { type Mail, produceFor, type Settings } from "./queue.ts"

const Mails = Jobs.make("mail", { data: Schema.Struct({ id: Schema.Int, to: Schema.String }) })

const addAll = (mails: ReadonlyArray<Mail>) =>
  Tenant.transact(Effect.forEach(mails, (mail) => Mails.add(mail.id, mail), { concurrency: "unbounded" }))

export const start = async (settings: Settings): Promise<Participant> => {
  const { batchSize, concurrency, url } = settings
  let handled = 0
  const handle = (count: number) =>
    Effect.sync(() => {
      handled += count
    })
  const worker = batchSize === 1
    ? Mails.layerWorker(() => handle(1), { concurrency })
    : Mails.layerBatchWorker((jobs) => handle(jobs.length), { concurrency, maxJobs: batchSize })
  const runtime = await startApplication(url, worker)
  return produceFor(settings, {
    add: (mails) => runtime.runPromise(addAll(mails)),
    countHandled: () => handled,
    countFinished: async () => (await runtime.runPromise(Tenant.transact(Mails.counts))).finished
  })
}
