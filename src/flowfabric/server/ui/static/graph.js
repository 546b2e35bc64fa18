// Lays out a flow's graph. Without this script, its boxes are shown as a plain list.
function draw() {
  const canvas = document.querySelector("#graph");
  if (!canvas) return;
  canvas.classList.add("drawn");
  const boxes = canvas.querySelectorAll("li"), down = innerWidth < 760, graph = new dagre.graphlib.Graph();
  graph.setGraph({ rankdir: down ? "TB" : "LR", nodesep: 12, ranksep: down ? 32 : 48 });
  for (const box of boxes) {
    graph.setNode(box.id, { width: box.offsetWidth, height: box.offsetHeight });
    for (const before of JSON.parse(box.dataset.after)) graph.setEdge(`box-${before}`, box.id, {});
  }
  dagre.layout(graph);
  for (const box of boxes) {
    const { x, y, width, height } = graph.node(box.id);
    box.style.translate = `${x - width / 2}px ${y - height / 2}px`;
  }
  const side = ({ x, y, width, height }, sign) => (down ? { x, y: y + (sign * height) / 2 } : { x: x + (sign * width) / 2, y });
  const curve = (a, b) => (down ? `C${a.x} ${b.y} ${b.x} ${a.y}` : `C${b.x} ${a.y} ${a.x} ${b.y}`) + ` ${b.x} ${b.y}`;
  const lines = graph.edges().map((edge) => {
    const from = graph.node(edge.v);
    // Every second point lies in a layer that the edge crosses between two boxes.
    const crossed = graph.edge(edge).points.slice(1, -1).filter((_, index) => index % 2);
    const between = crossed.flatMap((point) => [-1, 1].map((sign) => side({ ...from, ...point }, sign)));
    const points = [side(from, 1), ...between, side(graph.node(edge.w), -1)];
    return points.map((point, index) => (index ? curve(points[index - 1], point) : `M${point.x} ${point.y}`)).join("");
  });
  canvas.querySelector("path").setAttribute("d", lines.join(""));
  for (const size of ["width", "height"]) canvas.style[size] = `${graph.graph()[size]}px`;
}

addEventListener("shown", draw);
addEventListener("resize", draw);
draw();
