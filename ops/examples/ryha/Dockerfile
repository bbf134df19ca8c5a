FROM python:3.13-slim
WORKDIR /app
COPY src .
USER 1000
ENV ADDRESS=0.0.0.0
EXPOSE 8080
CMD ["python", "orchestrator.py"]
