// The processes that use the tenant: whether they are alive, what they run, and which locks and leases they hold.
import type { ComponentChildren } from "preact"
import { formatMixedVersions } from "../../../admin/display/status.ts"
import { type Row, useOperation } from "../api.ts"
import { Age, Badge, Card, Loaded, Page, Pager, RelativeTime } from "../components.tsx"
import { jobTypeName, jobUrl, Liveness, ServerLink, SubjectLink, toJobRef, WORKFLOW_FAMILY } from "../links.tsx"
import { routeUrl, type ViewProps } from "../route.ts"

const MAX_PROCESSES = 25

export const Processes = ({ route: { params } }: ViewProps) => (
  <Page title="Processes" subtitle="The hosts, consumers and workers of this tenant">
    <Loaded polled={useOperation("processes.list", { cursor: params["cursor"], limit: MAX_PROCESSES })}>
      {({ cursor, items: rows, now }) => (
        <>
          <MixedVersions rows={rows} />
          {rows.length > 0 ? null : (
            <Card title="Processes">
              <p class="empty">No process runs servers, workers or projections in this tenant.</p>
            </Card>
          )}
          {rows.map((row) => <Process key={row.id} row={row} now={now} />)}
          <Pager first={params["cursor"] && routeUrl("processes")} next={cursor && routeUrl("processes", { cursor })} />
        </>
      )}
    </Loaded>
  </Page>
)

const MixedVersions = ({ rows }: { readonly rows: ReadonlyArray<Row<"processes.list">> }) => {
  const warning = formatMixedVersions(rows)
  return warning === undefined ? null : <p class="hint" role="note">{warning}</p>
}

const workflowOf = ({ type: { json } }: Row<"processes.list">["leases"][number]): string | undefined =>
  Array.isArray(json) && json[0] === WORKFLOW_FAMILY ? String(json[1]) : undefined

const Process = ({ now, row }: { readonly row: Row<"processes.list">; readonly now: number }) => {
  const definitions = (names: ReadonlyArray<string>) =>
    names.map((definition) => <a key={definition} href={routeUrl("servers", { definition })}>{definition}</a>)
  return (
    <Card
      title={row.name}
      note={
        <>
          <Liveness process={row} /> started <RelativeTime at={row.startedAt} now={now} />, last heartbeat{" "}
          <RelativeTime at={row.heartbeatAt} now={now} /> · effect-dgen {row.version}{" "}
          {row.isAlive && row.version !== row.liveVersions.at(-1) && <Badge tone="warn">old version</Badge>} ·{" "}
          <span class="mono">{row.id.slice(0, 8)}</span>
        </>
      }
    >
      <dl class="roles">
        <Role name="Hosts" items={definitions(row.hosts)} />
        <Role name="Started servers" items={definitions(row.started)} />
        <Role
          name="Workers"
          items={row.jobTypes.map(({ text: type }) => (
            <a key={type} class="mono" href={routeUrl("jobs", { type })}>{jobTypeName(type)}</a>
          ))}
        />
        <Role
          name="Workflows"
          items={row.workflows.map((workflow) => (
            <a key={workflow} href={routeUrl("workflows", { workflow })}>{workflow}</a>
          ))}
        />
        <Role
          name="Projections"
          items={row.projections.map(({ definition, isActive, name }) => (
            <a key={`${definition} ${name}`} href={routeUrl("projections")}>
              {definition} {name}
              {isActive ? " (active)" : ""}
            </a>
          ))}
        />
        <Role
          name="Locks"
          items={row.locks.map(({ acquiredAt, definition, tag, tuid: { text: tuid } }) => (
            <span key={`${definition} ${tuid}`}>
              <ServerLink definition={definition} tuid={tuid} /> ({tag}, <Age at={acquiredAt} now={now} />)
            </span>
          ))}
        />
        <Role
          name="Running jobs"
          items={row.leases.filter((lease) => workflowOf(lease) === undefined).map(toJobRef).map((job) => (
            <a key={jobUrl(job)} class="mono" href={jobUrl(job)}>{jobTypeName(job.type)} {job.id}</a>
          ))}
        />
        <Role
          name="Running executions"
          items={row.leases.flatMap((lease) => {
            const [workflow, id] = [workflowOf(lease), String(lease.id.json)]
            const { idempotencyKey } = lease
            return workflow === undefined
              ? []
              : [
                <SubjectLink
                  key={id}
                  subject={{ _tag: "Execution", workflow, id, ...idempotencyKey && { idempotencyKey } }}
                />
              ]
          })}
        />
      </dl>
      {row.isTruncated ? <p class="pager muted">The process holds more than this page lists.</p> : null}
    </Card>
  )
}

const Role = ({ items, name }: { readonly name: string; readonly items: ReadonlyArray<ComponentChildren> }) =>
  items.length === 0 ? null : (
    <>
      <dt>{name}</dt>
      <dd>{items}</dd>
    </>
  )
