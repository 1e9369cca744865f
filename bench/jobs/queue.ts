/** The load that every job queue gets. */
import { randomBytes, randomUUID } from "node:crypto"
import { setTimeout as sleep } from "node:timers/promises"
import { inParallel, type Participant } from "../support/load.ts"
import type { Counters, CounterSettings } from "./counters.ts"

/** The load of one process. */
export interface Load {
  /** The number of jobs that are added together, and fetched together. */
  readonly batchSize: number
  /** The number of producers, and of workers. */
  readonly concurrency: number
  /** The producers wait while this many jobs wait for each process. */
  readonly maxBacklog: number
  /** If set, each job is added under a UUID, and its data has about this many bytes as JSON. */
  readonly dataBytes?: number
}

/** Jobs one by one. */
export const SINGLE: Load = { batchSize: 1, concurrency: 16, maxBacklog: 500 }

export interface Settings extends Load, CounterSettings {
  readonly url: string
}

export type Mail = { readonly id: number; readonly to: string; readonly uuid?: string; readonly text?: string }

/** The text is random, so that no store can compress it much. */
const withText = (mail: Mail, bytes: number): Mail => {
  const empty = { ...mail, uuid: randomUUID(), text: "" }
  const length = bytes - JSON.stringify(empty).length
  return { ...empty, text: randomBytes(length).toString("base64").slice(0, length) }
}

/** A queue whose workers are running. */
export interface Queue {
  /** Stores the jobs durably, with one call of the library. */
  readonly add: (mails: ReadonlyArray<Mail>) => Promise<unknown>
  /** Asks the database how many of the `added` jobs are finished. */
  readonly countFinished: (added: number) => Promise<number>
}

export const POLL_MILLIS = 10

export const produceFor = (settings: Settings, { increase, total }: Counters, queue: Queue): Participant => {
  const { batchSize, concurrency, dataBytes, maxBacklog, processes, processIndex } = settings
  let offered = 0
  const nextMail = (): Mail => {
    const mail = { id: offered++ * processes + processIndex, to: "ada@example.com" }
    return dataBytes === undefined ? mail : withText(mail, dataBytes)
  }
  const addBatch = async () => {
    increase("offered", batchSize)
    await queue.add(Array.from({ length: batchSize }, nextMail))
    increase("added", batchSize)
  }
  const backlog = () => total("offered") - total("handled")
  const isDrained = async () => backlog() <= 0 && await queue.countFinished(total("offered")) >= total("offered")
  return {
    run: async (seconds) => {
      const [startedAt, offeredBefore] = [performance.now(), offered]
      const elapsedSeconds = () => (performance.now() - startedAt) / 1_000
      await inParallel(concurrency, async () => {
        while (elapsedSeconds() < seconds) {
          if (backlog() >= maxBacklog * processes) await sleep(POLL_MILLIS)
          else await addBatch()
        }
      })
      while (!await isDrained()) await sleep(POLL_MILLIS)
      return { completed: offered - offeredBefore, failures: 0, latencies: [], seconds: elapsedSeconds() }
    },
    countStored: async () => ({ jobs: await queue.countFinished(total("offered")), handlers: total("handled") })
  }
}
