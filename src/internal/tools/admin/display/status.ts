/** Names the status of a process and of a job type, so that the CLI and the dashboard agree. The browser imports this file. */

export const formatLiveness = ({ isAlive, isLate }: { readonly isAlive: boolean; readonly isLate?: true }) => {
  if (!isAlive) return "not alive"
  return isLate ? "late" : "alive"
}

/** Says whether a job type or a workflow can start work. */
export const formatTypeStatus = (
  row: { readonly isPaused: boolean; readonly isTenantPaused?: true; readonly hasNoWorker?: true }
) => {
  if (row.isPaused) return "paused"
  if (row.isTenantPaused) return "tenant paused"
  return row.hasNoWorker ? "no worker" : "active"
}

/** Returns the warning for a page of processes if the tenant's live processes run different versions of the library. */
export const formatMixedVersions = (
  processes: ReadonlyArray<{ readonly liveVersions: ReadonlyArray<string> }>
): string | undefined => {
  const versions = processes[0]?.liveVersions ?? []
  return versions.length < 2
    ? undefined
    : `The live processes run different versions of effect-dgen: ${versions.join(", ")}. ` +
      "Finish the deploy or the rollback before you rely on what the newer version has changed."
}
