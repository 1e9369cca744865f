/**
 * For how long a cart's call holds its tenant's commit lock. PostgreSQL samples whether the lock is taken, so the time
 * includes everything that happens under it, also a sync. Only one process calls: on a small machine, more would take the
 * CPU from the session that holds the lock.
 */
import { CALLERS, CARTS } from "../carts/cart.ts"
import { type Benchmark, type Contender, EFFECT_DGEN, type Round } from "../support/benchmark.ts"
import { startProcesses } from "../support/processes.ts"
import { queryOnce } from "../support/sql.ts"

export interface LockRound extends Round {
  /** The share of the time for which the lock was taken. */
  readonly heldShare: number
}

/** A sample counts for the time since the previous one, because samples are rarer while the CPU is busy. */
const SAMPLER = `
CREATE FUNCTION held_share(seconds float8) RETURNS float8 LANGUAGE plpgsql AS $$
DECLARE
  this_database oid := (SELECT oid FROM pg_database WHERE datname = current_database());
  started timestamptz := clock_timestamp();
  previous float8;
  elapsed float8 := 0;
  held float8 := 0;
BEGIN
  WHILE elapsed < seconds LOOP
    PERFORM pg_sleep(random() * 0.004);
    previous := elapsed;
    elapsed := extract(epoch FROM clock_timestamp() - started);
    IF EXISTS (SELECT FROM pg_locks WHERE locktype = 'advisory' AND granted AND database = this_database) THEN
      held := held + elapsed - previous;
    END IF;
  END LOOP;
  RETURN held / elapsed;
END $$`

const contender = (callers: number): Contender => ({
  ...EFFECT_DGEN,
  start: async (environment) => {
    const carts = await startProcesses(environment, import.meta.resolve("../carts/effectDgen.ts"), {
      carts: CARTS,
      callers
    })
    await queryOnce(environment.url, SAMPLER)
    const measure = async (seconds: number): Promise<LockRound> => {
      const [round, { share }] = await Promise.all([
        carts.measure(seconds),
        queryOnce(environment.url, `SELECT held_share(${seconds}) AS share`)
      ])
      if (share === 0) throw new Error("No sample found the commit lock taken")
      return { ...round, heldShare: share }
    }
    return { ...carts, measure }
  }
})

export const commitLock: Benchmark = {
  about: "For how long a cart's call holds the tenant's lock",
  packages: [],
  cases: [
    { id: "many", title: "Commit lock, 128 callers", contenders: [contender(CALLERS)] },
    { id: "one", title: "Commit lock, one caller", contenders: [contender(1)] }
  ]
}
