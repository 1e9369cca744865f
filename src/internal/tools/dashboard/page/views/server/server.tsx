// The page of one server. It starts with what is wrong, and continues with what is stored.
import { useRef } from "preact/hooks"
import type { ServerPage } from "../../../queries/server.ts"
import { queryPath, usePolled } from "../../api.ts"
import { Age, Badge, Card, Countdown, Fact, Facts, Loading, Page, StaleWarning } from "../../components.tsx"
import { bytes, exact } from "../../format.ts"
import { ProcessLink } from "../../links.tsx"
import { routeUrl, type ViewProps } from "../../route.ts"
import { Health } from "../serverTable.tsx"
import { StartedExecutions } from "../workflows.tsx"
import { Callers } from "./callers.tsx"
import { CastButton } from "./cast.tsx"
import { KillButton } from "./kill.tsx"
import { DurableActions, Events, History, Timers } from "./lists.tsx"
import { DeadLetters, Queue } from "./messages.tsx"
import { Problems, UnlockButton } from "./problems.tsx"
import { State } from "./state.tsx"

const NO_MANIFEST_HINT =
  "Values are hidden, and cast, requeue and unlock are unavailable, because this definition has no manifest in the " +
  "tenant yet. The application writes the manifest when it starts or hosts a server of this definition."

export const Server = ({ route: { params } }: ViewProps) => {
  const { data: response, failed } = usePolled<ServerPage>(
    queryPath("server", { ...params, executions: undefined, callers: undefined })
  )
  // Keep showing the previous data while another page of one of the server's lists loads.
  const address = JSON.stringify([params["definition"], params["tuid"]])
  const last = useRef<{ readonly address: string; readonly data: ServerPage | undefined } | undefined>(undefined)
  if (response !== undefined || last.current?.address !== address || failed !== undefined) {
    last.current = { address, data: response }
  }
  const data = response ?? last.current?.data
  if (data === undefined) {
    return (
      <Page title={params["tuid"] ?? "Server"} mono subtitle={params["definition"]}>
        {failed?.answer?.refusal?.missingKind === "server"
          ? <NothingStored definition={params["definition"]} />
          : <Loading failed={failed} />}
      </Page>
    )
  }
  const { definition, hosted, manifest, tuid } = data.server
  const mode = hosted ? "hosted" : "started"
  return (
    <Page
      key={address}
      title={tuid.text}
      mono
      subtitle={
        <>
          <a href={routeUrl("servers", { definition })}>{definition}</a>
          {hosted === undefined ? "" : ` · ${mode}`} · <Health row={data.server} />
        </>
      }
      actions={<Actions data={data} />}
    >
      <StaleWarning failed={failed} />
      {manifest === undefined ? <p class="hint" role="note">{NO_MANIFEST_HINT}</p> : null}
      <Problems data={data} />
      <Summary data={data} />
      {data.server.workflowCalls.count > 0 && <Callers data={data} params={params} />}
      <History data={data} params={params} />
      <State data={data} />
      <Queue data={data} params={params} />
      <DeadLetters data={data} params={params} />
      <Timers data={data} params={params} />
      <Events data={data} params={params} />
      <DurableActions data={data} params={params} />
      <StartedExecutions params={params} />
    </Page>
  )
}

/** A repair can leave nothing stored for a server. That is no failure, and the server still takes messages. */
const NothingStored = ({ definition }: { readonly definition: string | undefined }) => (
  <Card
    title="Nothing is stored for this server"
    actions={<a class="button plain small" href={routeUrl("servers", { definition })}>List the servers</a>}
  >
    <p class="pager" role="status">
      It has no state, no message, no dead letter and no problem. A hosted server gets its state from the first message
      that it handles, so this is normal after you have removed its only message. Otherwise the server has terminated,
      was killed, or has another address.
    </p>
  </Card>
)

const Actions = ({ data }: { readonly data: ServerPage }) => (
  <>
    <CastButton data={data} />
    {data.server.lock === undefined ? null : <UnlockButton data={data} />}
    <KillButton data={data} />
  </>
)

const Summary = ({ data }: { readonly data: ServerPage }) => {
  const { now, server } = data
  const { alarmAt, lock, stateSize } = server
  return (
    <section class="card" aria-label="Summary">
      <Facts>
        <Fact name="Queued messages">{exact(server.queueLength)}</Fact>
        <Fact name="Oldest message">
          <Age at={server.oldestAt} now={now} />
        </Fact>
        <Fact name="Waiting calls">
          {exact(server.waitingCalls + server.workflowCalls.count)}
          {server.workflowCalls.isAtLeast && "+"}
        </Fact>
        <Fact name="State size">{stateSize === undefined ? "–" : bytes(stateSize)}</Fact>
        {alarmAt === undefined ? null : (
          <Fact name="Next alarm">
            <Countdown at={alarmAt} now={now} />
          </Fact>
        )}
        <Fact name="Lock" wide={lock !== undefined}>
          {lock === undefined ? "free" : (
            <>
              <Badge tone="busy">held</Badge> by {lock.kind} {lock.tag} for <Age at={lock.acquiredAt} now={now} />
              {lock.process && (
                <>
                  , in the process <ProcessLink process={lock.process} />
                </>
              )}
              {lock.expiresAt === undefined ? null : (
                <>
                  . Expiry: <Countdown at={lock.expiresAt} now={now} />
                </>
              )}
            </>
          )}
        </Fact>
      </Facts>
    </section>
  )
}
