// A time-series chart drawn with uPlot, with a legend that also summarizes it for screen readers.
import { useEffect, useId, useRef, useState } from "preact/hooks"
import uPlot from "uplot"

const HEIGHT_PIXELS = 150
const MIN_WIDTH_PIXELS = 120

const SECOND_MILLIS = 1000

interface ChartProps {
  readonly title: string
  /** The start of each interval, in milliseconds. */
  readonly at: ReadonlyArray<number>
  readonly series: ReadonlyArray<{
    readonly label: string
    /** The name of a CSS variable. */
    readonly color: string
    readonly values: ReadonlyArray<number>
    /** Shown in the legend unless the pointer is over the chart. */
    readonly summary: number
  }>
  readonly summaryLabel: string
  readonly format: (value: number) => string
  readonly formatAxis: (value: number) => string
  /** The allowed distances between two labels of the value axis. */
  readonly steps: ReadonlyArray<number>
  /** The least height of the value axis, which keeps its labels distinct. */
  readonly minRange: number
}

const cssColor = (name: string) => getComputedStyle(document.documentElement).getPropertyValue(name).trim()

const faded = (color: string, percent: number) => `color-mix(in srgb, ${color} ${percent}%, transparent)`

const chartOptions = (width: number, { formatAxis, minRange, series, steps }: ChartProps): uPlot.Options => {
  const axis: uPlot.Axis = {
    stroke: cssColor("--muted"),
    font: "11px system-ui, sans-serif",
    grid: { stroke: cssColor("--line"), width: 1 },
    ticks: { show: false }
  }
  return {
    width,
    height: HEIGHT_PIXELS,
    padding: [8, 8, 0, 0],
    legend: { show: false },
    cursor: { y: false, points: { size: 6 }, drag: { x: false, y: false } },
    scales: {
      y: { range: (_plot, _min, max) => [0, Math.max(minRange, (max ?? 0) * 1.15)] }
    },
    axes: [
      { ...axis, grid: { show: false }, values: "{HH}:{mm}", size: 26, space: 70 },
      {
        ...axis,
        incrs: [...steps],
        size: 60,
        space: 30,
        values: (_plot, values) => values.map((value) => formatAxis(value))
      }
    ],
    series: [
      {},
      // The first series is drawn last, so that it is on top.
      ...series.toReversed().map(({ color }) => ({
        stroke: cssColor(color),
        fill: faded(cssColor(color), 14),
        width: 1.5,
        points: { show: false }
      }))
    ]
  }
}

export const Chart = (props: ChartProps) => {
  const container = useRef<HTMLDivElement>(null)
  const plot = useRef<uPlot | undefined>(undefined)
  const latest = useRef(props)
  latest.current = props
  const [hoveredIndex, setHoveredIndex] = useState<number | undefined>()
  const id = useId()

  useEffect(() => {
    const element = container.current!
    const createPlot = () => {
      plot.current?.destroy()
      const options = chartOptions(Math.max(MIN_WIDTH_PIXELS, element.clientWidth), latest.current)
      const setCursor = ({ cursor }: uPlot) => setHoveredIndex(cursor.idx ?? undefined)
      plot.current = new uPlot({ ...options, hooks: { setCursor: [setCursor] } }, toPlotData(latest.current), element)
    }
    createPlot()
    const resizeObserver = new ResizeObserver(() =>
      plot.current?.setSize({ width: Math.max(MIN_WIDTH_PIXELS, element.clientWidth), height: HEIGHT_PIXELS })
    )
    resizeObserver.observe(element)
    const scheme = matchMedia("(prefers-color-scheme: dark)")
    scheme.addEventListener("change", createPlot)
    return () => {
      resizeObserver.disconnect()
      scheme.removeEventListener("change", createPlot)
      plot.current?.destroy()
    }
  }, [])
  useEffect(() => plot.current?.setData(toPlotData(props)), [props.at, props.series])

  const hoveredAt = hoveredIndex === undefined ? undefined : props.at[hoveredIndex]
  return (
    <figure class="card chart" aria-labelledby={id}>
      <figcaption>
        <span id={id} class="chart-title">{props.title}</span>
        <span class="chart-legend">
          <span>{hoveredAt === undefined ? props.summaryLabel : timeOfDay.format(hoveredAt)}</span>
          {props.series.map(({ color, label, summary, values }) => (
            <span key={label}>
              <i style={{ background: `var(${color})` }} />
              {label} <strong>{props.format(values[hoveredIndex ?? -1] ?? summary)}</strong>
            </span>
          ))}
        </span>
      </figcaption>
      <div ref={container} class="plot" aria-hidden="true" />
    </figure>
  )
}

const timeOfDay = new Intl.DateTimeFormat("en-GB", {
  weekday: "short",
  hour: "2-digit",
  minute: "2-digit",
  timeZoneName: "short"
})

const toPlotData = ({ at, series }: ChartProps): uPlot.AlignedData => [
  at.map((millis) => millis / SECOND_MILLIS),
  ...series.toReversed().map(({ values }) => [...values])
]
