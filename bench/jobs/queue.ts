/** The load that every job queue gets. */
import { setTimeout as sleep } from "node:timers/promises"
import { inParallel, type Participant } from "../support/load.ts"

export interface Settings {
  readonly url: string
  /** The number of jobs that are added together, and fetched together. */
  readonly batchSize: number
  /** The number of producers, and of workers. */
  readonly concurrency: number
  /** The producers pause while this many jobs wait. */
  readonly maxBacklog: number
}

export type Mail = { readonly id: number; readonly to: string }

/** A queue whose workers are running. */
export interface Queue {
  /** Commits the jobs in one transaction. */
  readonly add: (mails: ReadonlyArray<Mail>) => Promise<unknown>
  /** Returns the number of jobs that the handler has seen. */
  readonly countHandled: () => number
  /** Asks the database how many of the `added` jobs are finished. */
  readonly countFinished: (added: number) => Promise<number>
}

export const POLL_MILLIS = 10

export const produceFor = ({ batchSize, concurrency, maxBacklog }: Settings, queue: Queue): Participant => {
  let added = 0
  const nextMail = (): Mail => ({ id: added++, to: "ada@example.com" })
  const backlog = () => added - queue.countHandled()
  const isDrained = async () => backlog() <= 0 && await queue.countFinished(added) >= added
  return {
    run: async (seconds) => {
      const [startedAt, addedBefore] = [performance.now(), added]
      const elapsedSeconds = () => (performance.now() - startedAt) / 1_000
      await inParallel(concurrency, async () => {
        while (elapsedSeconds() < seconds) {
          if (backlog() >= maxBacklog) await sleep(POLL_MILLIS)
          else await queue.add(Array.from({ length: batchSize }, nextMail))
        }
      })
      while (!await isDrained()) await sleep(POLL_MILLIS)
      return { completed: added - addedBefore, failures: 0, latencies: [], seconds: elapsedSeconds() }
    },
    countStored: async () => ({ jobs: await queue.countFinished(added), handlers: queue.countHandled() })
  }
}
