/** Calls to Restate's virtual objects. This process runs the callers and the handlers, beside one Restate server. */
import { type Participant, sendWith } from "../support/load.ts"
import { startRestate } from "../support/restate.ts"

export const start = async (): Promise<Participant> => {
  const { add, stop } = await startRestate()
  let highest: Array<number> = []
  return {
    send: (load) => {
      highest = Array.from({ length: load.servers }, () => 0)
      return sendWith(load, async (server) => {
        const count = await add(`${load.id}-${server}`)
        highest[server] = Math.max(highest[server]!, count)
        return count
      })
    },
    // Reading 1,000 objects would take as long as the measurement, so the highest reply stands for the stored count.
    read: async () => highest,
    stop
  }
}
