/** The measured process. It runs the load of another benchmark, and reports its own CPU time. */
import type { Participant, Tally } from "../support/load.ts"

export interface TimedTally extends Tally {
  readonly cpuMicros: number
}

export const start = async (settings: { readonly module: string }): Promise<Participant> => {
  const { countStored, run }: Participant = await (await import(settings.module)).start(settings)
  return {
    countStored,
    run: async (seconds): Promise<TimedTally> => {
      const before = process.cpuUsage()
      const tally = await run(seconds)
      const { system, user } = process.cpuUsage(before)
      return { ...tally, cpuMicros: user + system }
    }
  }
}
